"""The `schedules` command, and schedules in `doctor` and `metrics`, while no pool runs."""

import json
from datetime import timedelta

from click.testing import CliRunner

from batchq import App
from batchq.cli.schedules import schedules
from batchq.core.formats.schedule import ScheduleChange
from batchq.features.schedules.queries import run_schedule
from batchq.features.schedules.scheduler import schedulers
from tests.support.operations import Q
from tests.support.schedules import BURY, COMPLETE, end


def test_failing_schedule_is_reported_by_schedules_doctor_and_metrics(run, url):
    with App(url, fallback=False) as app:
        app.schedule(app.call("send").options(queue=Q), name="report", cron="@yearly")
        schedulers(app.store, app.registry.schedules.values())[0].run()
        for outcome in (COMPLETE, BURY):
            run_schedule(app.store, "report")
            job_id = end(app.store, outcome, 1500)
            # Runs are ordered by the millisecond in which they were requested.
            now_ms = app.store.now_ms()
            while app.store.now_ms() == now_ms:
                pass

    [found] = run("schedules", "--json").lines
    assert ([one["outcome"] for one in found["outcomes"]], found["failing"]) == (["dead", "completed"], True)
    _, row, _, _, newest, _ = map(str.split, run("schedules", "show", "report").out.splitlines())
    assert {"active,failing", "x+", "1.5s"} <= set(row)
    assert newest[:2] == [job_id, "dead"]
    assert f"its last run died see the error with `batchq show {job_id}`" in " ".join(run("doctor").out.split())
    assert f'batchq_schedule_failing{{queue="{Q}",schedule="report"}} 1.0' in run("metrics").out
    assert "Remove it from the app first" in run("schedules", "delete", "report").err
    assert "No schedule is named 'other'" in run("schedules", "show", "other").err


def test_command_lists_pauses_runs_and_resumes_schedules(tmp_path):
    url = f"spool:{tmp_path / 'spool'}"

    def run(*args, code=0):
        result = CliRunner().invoke(schedules, [*args, "--url", url], catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result.output

    assert "no schedules" in run()
    with App(url) as app:
        app.schedule(app.call("report"), cron="@yearly", args=[1])
        app.schedule(app.call("poll"), every=90)
        app.schedule(app.call("sync"), cron="@monthly", spread=timedelta(days=20))
        schedulers(app.store, app.registry.schedules.values())[0].run()
        assert all(text in run() for text in ("@yearly UTC", "@monthly UTC +", "every 1m30s", "active"))
        assert "paused" in run("pause", "report")
        job_id = run("run", "report").strip()
        assert app.get(job_id).args == [1]
        shown = json.loads(run("resume", "report", "--json"))
        assert (shown["state"], shown["runs"], shown["last_job"]) == ("active", 1, job_id)
        assert "Missing schedule name" in run("pause", code=2)


def test_command_pages_through_stored_schedules_and_deletes_them(tmp_path):
    url = f"spool:{tmp_path / 'spool'}"

    def run(*args):
        return CliRunner().invoke(schedules, [*args, "--url", url], catch_exceptions=False)

    def names(*args):
        return [json.loads(line)["name"] for line in run(*args, "--json").stdout.splitlines()]

    with App(url) as app:
        app.schedule(app.call("report"), cron="@yearly")
        schedulers(app.store, app.registry.schedules.values())[0].run()
        for name in ("d:1", "d:2 [red]$(x)", "d:3", "e"):
            app.save_schedule(app.call("digest"), name=name, cron="@yearly")
        assert names() == ["report", "d:1", "d:2 [red]$(x)", "d:3", "e"]
        assert "--after='d:2 [red]$(x)'" in run("list", "d:", "-n", "2").stderr
        assert names("list", "d:", "--after", "d:2 [red]$(x)") == ["d:3"]
        assert "paused" in run("pause", "e").stdout
        assert app.get(run("run", "e").stdout.strip()).job == "digest"
        run("delete", "e")
        assert app.get_schedule("e") is None


def test_doctor_and_metrics_report_stored_schedules_per_queue(run, url):
    with App(url, fallback=False) as app:
        app.save_schedule(app.call("send").options(queue=Q), name="digest:1", cron="@yearly")
        [data] = app.store.stored_schedules(Q, ["digest:1"])
        app.store.schedule(Q, [ScheduleChange("digest:1", data, data, is_stored=True, due_ms=1)])
        app.save_schedule(app.call("send").options(queue=Q), name="digest:2", cron="@yearly")
        app.run_schedule("digest:2")
        end(app.store, BURY)
    findings = run("doctor").out
    assert f"stored schedules of queue {Q} are overdue" in findings
    assert "stored schedule digest:2 is failing" in findings
    metrics = run("metrics").out
    assert f'batchq_queue_backlog{{queue="{Q}"}} 1.0' in metrics
    assert f'batchq_queue_schedules_overdue_seconds{{queue="{Q}"}} 1.' in metrics
    assert "digest:1" not in metrics
