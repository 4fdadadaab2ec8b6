"""--since with an instant."""

import time
from datetime import UTC, datetime

import pytest

from batchq.core.formats.states import State

#: Its import takes longer than the two jobs die apart.
SLOW_APP = """
import time
from batchq import App
app = App()
time.sleep(0.05)
"""


@pytest.mark.parametrize("words", [("requeue",), ("purge", "-s", "dead")], ids=["requeue", "purge"])
def test_instant_does_not_move_while_the_app_is_imported(scene, run, here, words):
    died_ms = scene.store.get("default", scene.dead("before")).since_ms
    while scene.store.now_ms() <= died_ms:
        time.sleep(0.001)
    at = (scene.store.get("default", scene.dead("after")).since_ms + 0.5) / 1000
    (here / "tasks.py").write_text(SLOW_APP)
    since = datetime.fromtimestamp(at, UTC).isoformat()
    run(*words, "--since", since, "--yes", env={"BATCHQ_APP": "tasks:app"}).ended(0)
    assert [job.id for job in scene.store.jobs("default", State.DEAD).jobs] == ["before"]
