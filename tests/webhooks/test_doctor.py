"""A real pool's advice about its slots, in its log and in `batchq doctor`."""

import pytest

from batchq import App
from batchq.admin.doctor import examine
from tests.support.rig import opened


@pytest.mark.process
def test_small_pool_advises_concurrency_at_its_start_and_in_doctor(tmp_path, prefix):
    url = f"spool:{tmp_path / 'spool'}"
    with opened(tmp_path, "spool", url, prefix) as rig, App(url) as app:
        rig.app("from batchq import webhooks\nwebhooks.register(app)")
        pool = rig.start("--no-preload", n=1, queue="webhooks")
        rig.until(rig.store.masters, "the master has published its status")
        [line] = pool.lines("few_slots")
        [finding] = [one for one in examine(app, lambda: None) if "--dedicated webhooks" in one.advice]
        assert (finding.level, f"pid {pool.pid}" in finding.text, finding.advice in line) == ("warn", True, True)
        assert pool.stop() == 0
