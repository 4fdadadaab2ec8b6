"""Commands that wait for jobs say why."""

import time
from types import SimpleNamespace

import pytest

from batchq import App
from batchq.cli import main


@pytest.mark.parametrize("module", ["import_.wait", "batches", "workflows"])
def test_command_prints_the_cause_once(url, here, monkeypatch, capfd, module):
    with App(url, fallback=False) as app:
        app.pause("default")
        if module == "batches":
            with app.batch() as work:
                app.enqueue("load")
            command = "batch", work.id, "--watch"
        elif module == "workflows":
            with app.workflow() as work:
                work.add("load")
            command = "workflow", work.id, "--watch"
        else:
            (here / "rows.ndjson").write_text("[1]\n")
            work = app.import_file(here / "rows.ndjson", "load")
            command = "imports", work.id, "--follow"
        pauses = iter([int, work.cancel])
        fake_time = SimpleNamespace(**{**vars(time), "sleep": lambda seconds: next(pauses)()})
        monkeypatch.setattr(f"batchq.cli.{module}.time", fake_time)
        monkeypatch.setattr("batchq.client.diagnosis.FIRST_CHECK_S", 0)
        assert main([*command, "--url", url]) == 1
    err = capfd.readouterr().err
    assert (err.count("its queue is paused"), err.count("No pool serves queue default")) == (1, 1)
