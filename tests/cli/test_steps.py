"""The commands for durable steps, on jobs that are written directly to each store."""

import json
import re

import pytest

from batchq.admin.snapshot import Poller
from batchq.core.formats.states import State
from batchq.core.formats.steps import CANCEL, NEVER_MS, NewSteps, Suspension, child_signal, pack_entry
from batchq.features.steps.queries import saved_steps
from batchq.job import Buried, Retried, Snoozed, pack_error
from tests.support.operations import a_job
from tests.support.steps import NEVER
from tests.support.waiting import until

LINK = b'"https://user:hunter2@example.org"'


@pytest.fixture
def url(any_url):
    return any_url


def step(name, value=b"1", kind="step", duration=5):
    return pack_entry(kind, value, name=name, number=1, duration=duration)


def fail(scene, worker, claim, delay_ms):
    error = pack_error("ValueError", "flaky", attempt=1, at_ms=scene.store.now_ms(), delay_ms=delay_ms, worker=worker)
    scene.store.acknowledge("default", worker, [Retried(claim, delay_ms, 9, error)])


def stop(scene, job_id, entries, suspension=None):
    """Create a job that failed once, saved these entries, and is now suspended or dead."""
    worker, claim = scene.active(job_id)
    fail(scene, worker, claim, 0)
    [claim] = until(lambda: scene.store.claim("default", worker, 1, 0).claims, "the retry is due")
    scene.store.append_steps("default", job_id, NewSteps(worker, claim.token, entries))
    error = pack_error("Dead", "no", attempt=1, at_ms=scene.store.now_ms())
    outcome = Snoozed(claim, 0, suspension=suspension) if suspension else Buried(claim, "buried", error)
    scene.store.acknowledge("default", worker, [outcome])


def waiting(scene, job_id):
    stop(scene, job_id, [step("charge", LINK), step("go", b"", "wait", None)], Suspension(NEVER_MS, ("go",)))


def sleeping(scene, job_id):
    stop(scene, job_id, [step("nap", b"", "sleep", 3_600_000)], Suspension(scene.store.now_ms() + 3_600_000))


def saved(scene, job_id):
    return saved_steps(scene.store, scene.store.get("default", job_id))


def parked(scene, job_id):
    worker, claim = scene.active(job_id)
    error = pack_error("UnknownHandler", "send", attempt=0, at_ms=scene.store.now_ms(), delay_ms=60_000)
    scene.store.acknowledge("default", worker, [Snoozed(claim, 60_000, error)])


def test_sleeping_waiting_and_parked_jobs_are_named_counted_and_selected(run, scene):
    waiting(scene, "w1")
    waiting(scene, "w2")
    stop(scene, "both", [step("stop", b"", "wait", None)], Suspension(NEVER_MS, ("stop", "go")))
    sleeping(scene, "s")
    parked(scene, "p")
    fail(scene, *scene.active("retried"), 60_000)

    def listed(*options):
        return sorted(json.loads(line)["id"] for line in run("jobs", "--json", *options).ended(0).out.splitlines())

    assert [listed("--status", status) for status in ("sleeping", "parked")] == [["s"], ["p"]]
    assert listed("--status", "waiting") == listed("--waits-for", "go") == ["both", "w1", "w2"]
    assert (listed("--waits-for", "stop"), listed("--waits-for", "g")) == (["both"], [])
    counts = {"waiting for go": 2, "waiting for stop or 1 more": 1, "sleeping": 1, "parked": 1}
    rows = list(map(json.loads, run("jobs", "--by", "status", "--json").out.splitlines()))
    assert {row["value"]: row["jobs"] for row in rows} == counts | {None: 1}
    assert rows[0]["filter"] == {"waits_for": "go"}
    assert run("status", "--json").json["queues"]["default"]["statuses"] == {"counts": counts, "partial": False}
    summary, table = run("status").out, run("jobs").out
    assert all(f"{jobs} {status}" in summary and f"  {status}  " in table for status, jobs in counts.items())
    assert "delayed, waiting for go" in run("show", "w1").out
    assert run("show", "w1", "--json").json["state"] == "delayed"
    run("cancel", "--waits-for", "stop", "--yes").ended(0)
    assert listed() == ["p", "retried", "s", "w1", "w2"]


@pytest.mark.parametrize("saved_names", [[], ["charge"], ["charge", "ship"]])
def test_show_lists_the_step_that_failed_unless_it_has_been_saved_since(run, scene, saved_names):
    worker, claim = scene.active("a")
    if saved_names:
        scene.store.append_steps("default", "a", NewSteps(worker, claim.token, list(map(step, saved_names))))
    error = pack_error("OSError", "no route", attempt=1, at_ms=scene.store.now_ms(), delay_ms=60_000, step="ship")
    scene.store.acknowledge("default", worker, [Retried(claim, 60_000, 9, error)])
    shown, has_failed = run("show", "a", "--json").json, "ship" not in saved_names
    assert [one["name"] for one in shown.get("steps", ())] == saved_names
    assert shown.get("failed_step", {}).get("error") == ("OSError: no route" if has_failed else None)
    assert "a" in run("jobs", "--error", "no route").out.split()
    assert bool(re.search(r"ship .*failed .*OSError: no route", run("show", "a").out)) == has_failed


def test_signal_to_a_deleted_job_is_a_duplicate_or_too_late(run, scene):
    scene.store.enqueue("orders", [a_job("order-7", given=True)])
    run("signal", "order-7", "go", "--idempotency-key", "k").ended(0)
    scene.store.cancel("orders", ["order-7"])
    assert run("signal", "order-7", "go", "--idempotency-key", "k", "--json").ended(0).json["reason"] == "duplicate"
    assert run("signal", "order-7", "go", "--json").ended(1, "has ended").json["reason"] == "finished"


def test_signal_is_sent_once_per_key_and_shown_until_it_is_received(run, scene):
    waiting(scene, "w")
    scene.dead("d")
    run("signal", "w", "og", "-", stdin='{"by": "finance"}').ended(0, "waits for 'go'")
    text, shown = run("show", "w").ended(0).out, run("show", "w", "--json").ended(0)
    for part in ("Waits for the signal 'go', with no timeout", "batchq signal w go", "charge", '{"by":"finance"}'):
        assert part in text
    assert "hunter2" not in text
    assert [(one["name"], one["state"], one["until_ms"]) for one in shown.json["steps"]] == [
        ("charge", "completed", None),
        ("go", "waiting", None),
    ]
    assert (shown.json["signals"][0]["value"], shown.json["waiting"]["cause"]) == ({"by": "finance"}, "signal")
    assert not re.search(NEVER, text + shown.out + run("jobs").out + run("jobs", "--json").out)
    answers = [run("signal", "w", "go", "--idempotency-key", "k", "--json").ended(0).json for _ in range(2)]
    assert [(one["sent"], one.get("reason")) for one in answers] == [(True, None), (False, "duplicate")]
    assert scene.store.get("default", "w").state is State.PENDING
    run("signal", "w", "go", "yes").refused(2, "JSON", """'"yes"'""")
    run("signal", "w", "").refused(2, "expected a name")
    run("signal", "missing", "go").refused(1, "not in any queue")
    assert run("signal", "d", "go", "--json").ended(1, "has ended").json["reason"] == "finished"
    assert len(saved(scene, "w").signals) == 2


@pytest.mark.parametrize(("timeout_ms", "is_late"), [(-1000, True), (3_600_000, False)])
def test_signal_warns_if_its_wait_has_timed_out(run, scene, timeout_ms, is_late):
    """The sleep makes the job due in both cases."""
    entries = [step("go", b"", "wait", timeout_ms), step("nap", b"", "sleep", -1000)]
    stop(scene, "w", entries, Suspension(scene.store.now_ms() - 1000, ("go",)))
    assert ("has timed out" in run("signal", "w", "go").ended(0).err) == is_late


def test_filters_for_failures_and_backlog_leave_suspended_jobs_alone(run, scene):
    sleeping(scene, "s")
    waiting(scene, "w")
    fail(scene, *scene.active("retry"), 3_600_000)
    assert [one["count"] for one in run("dead", "--retrying", "--json").lines] == [1]
    assert [one["jobs"] for one in run("jobs", "--by", "handler", "--json").lines] == [1]
    listed = run("jobs", "--suspended").ended(0).out
    assert ("Sleeps, and resumes in" in listed, "retry" in listed, "flaky" in listed) == (True, False, False)
    assert run("run-now", "--error", "flaky", "--json").ended(0).json == {"moved": 1, "skipped": 0, "gone": 0}
    assert saved(scene, "s").steps[0].state == "waiting"
    assert run("run-now", "s", "w", "retry").ended(1, "w waits for a signal", "retry: not moved").out.count("\n") == 2
    assert saved(scene, "s").steps[0].state == "completed"


def test_requeue_keeps_or_discards_steps(run, scene):
    for job_id in ("from", "keep", "discard"):
        stop(scene, job_id, [step(f"s{n}") for n in range(60)])
    assert "10 earlier steps" in run("show", "from").out
    assert " s0 " in run("show", "from", "--all-steps").out
    run("requeue", "from", "--from-step", "other").refused(2, "no saved step 'other'")
    run("requeue", "from", "--args", "[1]").refused(2, "--steps")
    run("requeue", "--all", "--steps", "discard").refused(2, "needs at least one ID")
    run("requeue", "from", "--from-step", "s2", "--args", "[1]").ended(0)
    run("requeue", "keep", "--steps", "keep", "--args", "[1]").ended(0)
    run("requeue", "discard", "--steps", "discard").ended(0)
    assert [len(saved(scene, job_id).steps) for job_id in ("from", "keep", "discard")] == [2, 60, 0]


def test_damaged_values_do_not_hide_the_other_steps(run, scene):
    stop(scene, "d", [step("a", b"{"), step("b", b"[]", "failed"), step("c")])
    shown = run("show", "d", "--json").ended(0).json["steps"]
    assert [one["error"] or one["value"] for one in shown] == ["The saved value cannot be read."] * 2 + [1]


def test_top_and_doctor_do_not_expect_a_wait_without_a_timeout_to_end(run, scene, url):
    waiting(scene, "w")
    poller = Poller(scene.store, url, 1, lambda: None)
    poller.poll()
    assert (poller.snapshot.queues["default"].stats.counts["delayed"], poller.snapshot.queues["default"].due_at) == (
        1,
        None,
    )
    assert "no pool serves" not in run("doctor").out


def test_exported_job_repeats_its_steps_only_on_request(run, scene, here):
    sleeping(scene, "s")
    (here / "kept.ndjson").write_text(run("export", "-s", "delayed").ended(0, "warning", "--discard-steps").out)
    run("import", "kept.ndjson", "--envelope", "--new-ids").ended(1, "has durable steps")
    assert scene.store.stats("default").totals["enqueued"] == 1
    (here / "new.ndjson").write_text(run("export", "-s", "delayed", "--discard-steps").ended(0).out)
    run("import", "new.ndjson", "--envelope", "--new-ids").ended(0)
    assert scene.store.stats("default").counts["pending"] == 1


CHILDREN = [f"{n}" * 8 + "-0000-4000-8000-000000000000" for n in range(4)]


def invoking(scene, job_id, ends, *more):
    """Create a parent with concurrent children. `ends` has the state and value of each one's signal, or None."""
    names = [child_signal("default", child) for child in CHILDREN[: len(ends)]]
    entries = [step(f"pay:{n}", json.dumps(name).encode()) for n, name in enumerate(names)]
    entries += [step(name, b"", "wait", None) for name in names]
    for name, end in zip(names, ends, strict=True):
        if end:
            entries.append(pack_entry("signal", json.dumps(end[1]).encode(), name=name, key="", state=end[0]))
    stop(scene, job_id, [*entries, *more], Suspension(scene.store.now_ms() + 300_000, tuple(names)))


def failure(reason):
    return {"classes": [["batchq", "JobDead"]], "message": reason, "reason": reason, "errors": []}


def test_show_has_one_row_per_invoke_even_before_the_parent_has_received_its_end(run, scene):
    ends = [("completed", "receipt"), ("dead", failure("buried")), ("cancelled", failure("cancelled")), None]
    invoking(scene, "p", ends)
    scene.active(CHILDREN[3])
    text = run("show", "p").ended(0).out
    assert re.findall(r"^(\d) +(\S+) +invoke +(\w+) .* ([\w-]{36}) +(.*)$", text, re.M) == [
        ("1", "pay:0", "completed", CHILDREN[0], '"receipt"'),
        ("2", "pay:1", "dead", CHILDREN[1], "JobDead: buried"),
        ("3", "pay:2", "cancelled", CHILDREN[2], "JobDead: cancelled"),
        ("4", "pay:3", "active", CHILDREN[3], "-"),
    ]
    assert not re.search("job default/|was cancelled|not listed|\ndue", text)
    assert [one["kind"] for one in run("show", "p", "--json").json["steps"]] == ["step"] * 4 + ["wait"] * 4


def test_show_names_the_child_that_a_cancelled_parent_waits_for(run, scene):
    invoking(scene, "p", [("completed", 1), None], CANCEL)
    assert f"cancelled, and waits for the end of 1 child job: pay:1 ({CHILDREN[1]}). A purge" in run("show", "p").out


def test_signal_that_the_job_does_not_wait_for_has_advice_for_a_renamed_wait(run, scene):
    waiting(scene, "w")
    command = "requeue w -q default --from-step go"
    run("signal", "w", "approved").ended(0, "kept for later", command)
    assert command in run("show", "w").out
    run(*command.split()).ended(0)
    assert [one.label for one in saved(scene, "w").steps] == ["charge"]
