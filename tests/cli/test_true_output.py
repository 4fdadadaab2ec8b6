"""`show` and `limits` print neither stale advice nor internal state, and stay readable at 80 columns."""

from contextlib import nullcontext

import pytest

from batchq import App, Dead, current_job
from batchq.cli import limits, output, show, status
from batchq.core.formats.record import with_fields
from batchq.core.storage.gates import GateState, describe_failures
from batchq.job import NewJob, pack_row
from tests.support.servers import free_port
from tests.support.timeouts import retry_once


@pytest.fixture
def app():
    return App()


@pytest.fixture
def printed(app, monkeypatch, capsys):
    def run(command, *words):
        command.main(words, standalone_mode=False)
        return capsys.readouterr().out

    for module in (show, limits):
        monkeypatch.setattr(module, "open_app", lambda *args, **options: nullcontext(app))
    monkeypatch.setattr(output, "on_terminal", lambda: True)
    monkeypatch.setenv("COLUMNS", "80")
    return run


def test_repaired_job_does_not_end_with_its_old_traceback(app, printed):
    @app.job(name="send", result=True, max_attempts=1)
    def send(is_broken):
        if is_broken:
            raise ValueError("refused " * 30)

    with app.testing() as jobs:
        ref = send.enqueue(True)
        jobs.run_pending()
        text = printed(show.show, ref.id)
        assert "Traceback" in text
        assert max(len(line) for line in text.splitlines() if "refused" in line) <= 80
        app.requeue(ref.id, args=[False])
        jobs.run_pending()
        assert "Traceback" not in printed(show.show, ref.id)


def test_sleeping_job_gets_no_advice_and_keeps_its_step_names(app, printed):
    @app.job(name="trial", durable=True)
    def trial():
        current_job().step("send the welcome message to the new customer", str, "x" * 30)
        current_job().sleep("wait", "7d")

    with app.testing() as jobs:
        ref = trial.enqueue()
        jobs.run_pending()
        text = printed(show.show, ref.id)
    assert ("run-now" in text, "ELAPSED" in text, "1  send the welcome" in text) == (False, True, True)


def test_celery_task_shows_no_internal_state(app, printed):
    @app.job(name="task")
    def task():
        current_job().checkpoint({"outcome": "aW50ZXJuYWw="})
        raise Dead("failed")

    with app.testing() as jobs:
        row = with_fields(pack_row("task"), {"metadata": {"celery": {"envelope": []}, "tenant": "acme"}})
        app.store.enqueue("default", [NewJob("a", row)])
        jobs.run_pending()
        text = printed(show.show, "a")
        assert "aW50" in printed(show.show, "a", "--json")
    assert ("aW50" in text, "envelope" in text, "acme" in text) == (False, False, True)


def test_limiter_keeps_its_name_on_the_first_line(app, printed):
    with app.testing():
        app.open_circuit("deliver:hooks.example.org:443", "webhooks")
        assert "webhooks  deliver:hooks.example.org:443" in printed(limits.limits, "-q", "webhooks")


@pytest.mark.parametrize(("phase", "failures", "text"), [("closed", 0, "0"), ("open", 0, "-"), ("open", 2, "2 probes")])
def test_open_circuit_does_not_claim_zero_failures(phase, failures, text):
    assert describe_failures(GateState("api", 0, 0, phase, failures, 0, 0, 0, 0)) == text


def test_workers_separates_the_outage_from_what_it_shows(monkeypatch, capsys):
    monkeypatch.setattr(status, "local_status", lambda pid_file: {"workers": []})
    retry_once(monkeypatch)
    status.workers.main(["--url", f"redis://127.0.0.1:{free_port()}/0", "--json"], standalone_mode=False)
    assert "the server is running\nbatchq: showing this host's workers" in capsys.readouterr().err
