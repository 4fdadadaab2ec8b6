"""Prometheus evaluates the rules in docs/alerts.yml."""

import json
import re
import shutil
import subprocess
from itertools import cycle, islice
from pathlib import Path

import pytest
import yaml

from batchq.admin.checks.problems import KINDS
from tests.support.dependencies import unavailable

DOCS = Path(__file__).parents[2] / "docs"
RULES = yaml.safe_load((DOCS / "alerts.yml").read_text())["groups"][0]["rules"]
ALERTS = {rule["alert"] for rule in RULES if "alert" in rule}
#: Series have one value per minute, and alerts are checked at this minute.
NOW = 200


def gauge(series, bad=1, good=0):
    return [({series: f"{bad}x{NOW}"}, True), ({series: f"{good}x{NOW}"}, False)]


def counter(name, labels, rise=1):
    old, new = (f'{name}{{{labels},instance="{pod}"}}' for pod in ("old", "new"))
    return [
        ({old: f"5x195 {5 + rise}x4"}, True),
        ({old: f"5x195 {4 + rise}x4"}, False),
        # The event came before the first scrape of a new pod, after a time without pods.
        ({old: "5x60", new: f"_x195 {5 + rise}x5"}, True),
        ({old: "5x60", new: "_x195 5x5"}, False),
        # The first event ever.
        ({new: f"_x195 {rise}x5"}, True),
        ({new: "_x195 0x5"}, False),
        # The store was emptied earlier.
        ({old: "50x60", new: f"_x100 0x95 {rise}x4"}, True),
        # The event is old.
        ({old: "0x60 9x139"}, False),
    ]


def feed_states(*states):
    """Return the series of a feed that has each state for a minute, and then starts again."""
    minutes = list(islice(cycle(states), NOW + 1))
    series = 'batchq_feed_state{{feed="f",id="1",state="{}"}}'
    return {
        series.format(state): " ".join("1" if one == state else "stale" for one in minutes) for state in set(states)
    }


def beside(others, cases):
    return [(series | others, fires) for series, fires in cases]


FEED_STATES = ("current", "running", "incomplete", "refused", "late")
EVENTS = "batchq_queue_events_total"
RETRIED, RELOADS = f'{EVENTS}{{queue="q",event="retried"}}', "batchq_failed_reloads_total"
#: By alert: the input series, and whether it must fire.
CASES = {
    "BatchqQueueLags": gauge('batchq_queue_lag_seconds{queue="q"}', 301, 300),
    "BatchqJobsDie": counter(EVENTS, 'queue="q",event="dead"'),
    "BatchqWorkersCrash": counter(EVENTS, 'queue="q",event="crashed"', rise=4),
    "BatchqJobsLost": counter(EVENTS, 'queue="q",event="lost"'),
    "BatchqScheduleMissed": counter("batchq_schedule_missed_total", 'queue="q",schedule="s"'),
    "BatchqManyRetries": beside(
        {f'{EVENTS}{{queue="q",event="completed"}}': f"0+10x{NOW}"}, gauge(RETRIED, "0+6", "0+4")
    ),
    "BatchqQueueUnreadable": gauge('batchq_queue_up{queue="q"}', 0, 1),
    "BatchqFeedNotCurrent": [
        *((feed_states(state), state not in ("current", "running")) for state in FEED_STATES),
        # A file comes every ten minutes.
        (feed_states("running", *["incomplete"] * 9), True),
        (feed_states("running", *["current"] * 9), False),
        # A late file has come.
        (feed_states(*["late"] * (NOW - 1), "current", "current"), False),
        (feed_states(*["current"] * (NOW - 13), "late", *["running"] * 13), False),
    ],
    "BatchqStoreAway": gauge("batchq_store_up", 0, 1),
    "BatchqSpoolWaits": gauge('batchq_spool{what="jobs"}'),
    "BatchqSpoolBad": gauge('batchq_spool{what="bad"}'),
    "BatchqOutboxStuck": [
        *gauge("batchq_outbox_lag_seconds", 61, 60),
        *gauge("batchq_outbox_up", 0, 1),
        *gauge('batchq_outbox_jobs{state="failed"}'),
    ],
    "BatchqWorkersMissing": beside({"batchq_workers_wanted": f"2x{NOW}"}, gauge('batchq_workers{state="idle"}', 1, 2)),
    "BatchqWorkersStopped": gauge('batchq_workers{state="stopped"}'),
    "BatchqPoolQuiet": gauge('batchq_workers{state="quiet"}'),
    "BatchqReloadFailed": [({RELOADS: "0x195 1x4"}, True), ({RELOADS: "_x195 1x5"}, True), ({RELOADS: "1x200"}, False)],
    "BatchqSequenceHalted": gauge('batchq_queue_halted{queue="q"}'),
    "BatchqQueuePaused": gauge('batchq_queue_paused{queue="q"}'),
    "BatchqNoPool": [
        *beside({"batchq_store_up": f"1x{NOW}"}, gauge("batchq_pools", 0, 1)),
        ({"batchq_store_up": "1x100", "batchq_pools": "1x100"}, True),
    ],
    "BatchqQueueUnserved": beside(
        {'batchq_queue_backlog{queue="q"}': f"1x{NOW}"}, gauge('batchq_queue_pools{queue="q"}', 0, 1)
    ),
    "BatchqJobsLimited": gauge('batchq_queue_limited_age_seconds{queue="q"}', 301, 300),
    "BatchqCircuitOpen": gauge('batchq_queue_open_circuits{queue="q"}'),
    "BatchqScheduleFails": gauge('batchq_schedule_failing{queue="q",schedule="s"}'),
    "BatchqScheduleOverdue": gauge('batchq_schedule_overdue_seconds{queue="q",schedule="s"}', 61),
    "BatchqStoredSchedulesOverdue": gauge('batchq_queue_schedules_overdue_seconds{queue="q"}', 61),
    "BatchqProblem": [
        ({'batchq_problems{queue="q",kind="parked_jobs"}': f"1x{NOW}"}, True),
        ({'batchq_problems{queue="q",kind="parked_jobs"}': "1x100"}, False),
        # It has an alert of its own.
        ({'batchq_problems{queue="q",kind="failing_schedule"}': f"1x{NOW}"}, False),
    ],
}


def labelled(series, labels):
    name, _, own = series.partition("{")
    return f"{name}{{{labels},{own or '}'}"


def count_firing(alert, labels, count):
    expr = f'count(ALERTS{{alertname="{alert}",alertstate="firing",{labels}}})'
    return {"expr": expr, "eval_time": f"{NOW}m", "exp_samples": [{"labels": "{}", "value": count}] if count else []}


def test_every_panel_selects_one_app():
    panels = json.loads((DOCS / "grafana.json").read_text())["panels"]
    queries = " ".join(target["expr"] for panel in panels for target in panel["targets"])
    assert queries.count('{namespace="$namespace",job="$job"') == queries.count("batchq_") > 0


def test_every_alert_has_a_case_that_fires_and_one_that_does_not():
    assert {name: {fires for _, fires in cases} for name, cases in CASES.items()} == {
        name: {True, False} for name in ALERTS
    }


def test_reference_names_the_alert_of_every_problem():
    section = (DOCS / "reference" / "metrics.md").read_text().partition("## Alerts")[2].partition("\n## ")[0]
    assert set(re.findall(r"`([a-z_]+)`", section)) >= set(KINDS)
    assert set(re.findall(r"Batchq\w+", section)) <= ALERTS


@pytest.mark.process
def test_alerts_fire_for_exactly_the_apps_that_have_the_problem(tmp_path):
    if shutil.which("promtool") is None:
        unavailable("Prometheus's promtool is not on PATH")
    # Each case is an app, and all have the same queue and instance. Apps differ in only one of their labels.
    inputs, checks = [], []
    for alert, cases in CASES.items():
        for number, (series, fires) in enumerate(cases):
            app = f'namespace="{alert}",job="{number}"'
            inputs += [{"series": labelled(name, app), "values": values} for name, values in series.items()]
            checks.append(count_firing(alert, app, int(fires)))
    nothing_scraped = [count_firing("BatchqNoPool", 'job=""', 1)]
    tests = [
        {"interval": "1m", "input_series": inputs, "promql_expr_test": checks},
        {"interval": "1m", "input_series": [{"series": "up", "values": "0x200"}], "promql_expr_test": nothing_scraped},
    ]
    suite = {"rule_files": [str(DOCS / "alerts.yml")], "evaluation_interval": "5m", "tests": tests}
    (tmp_path / "tests.yml").write_text(yaml.safe_dump(suite))
    done = subprocess.run(["promtool", "test", "rules", tmp_path / "tests.yml"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
