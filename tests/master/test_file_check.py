"""The master's checks of files, which run in a thread."""

import threading
from unittest.mock import patch

from batchq.master.blob_folder import BlobFolderCheck
from tests.support.waiting import until


def test_blob_folder_is_checked_later_if_no_thread_can_start(tmp_path):
    check = BlobFolderCheck(str(tmp_path / "blobs"))
    with patch.object(threading.Thread, "start", side_effect=RuntimeError("can't start new thread")):
        assert check.problem() == ""
    assert until(check.problem, "the check ends").endswith("blobs is missing")
