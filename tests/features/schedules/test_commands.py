"""Schedules' outcomes on the command line, in `doctor` and in `metrics`, while no pool runs."""

from batchq import App
from batchq.features.schedules.queries import run_schedule
from batchq.features.schedules.scheduler import schedulers
from tests.support.operations import Q
from tests.support.schedules import BURY, COMPLETE, end


def test_a_failing_schedule_is_reported_everywhere(run, url):
    with App(url, fallback=False, enqueue_timeout=30) as app:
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
    assert f"report is failing: job {job_id} is dead" in run("doctor").out
    assert f'batchq_schedule_failing{{queue="{Q}",schedule="report"}} 1.0' in run("metrics").out
    assert "Remove it from the app first" in run("schedules", "delete", "report").err
    assert "No schedule is named 'other'" in run("schedules", "show", "other").err
