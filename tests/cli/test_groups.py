"""Groups and sequences on the command line: enqueueing, importing, backlogs, listing and cancelling."""

import pytest

from batchq import App, State
from batchq.job import Buried, pack_error


@pytest.fixture
def url(any_url):
    return any_url


@pytest.fixture
def app(url):
    with App(url, fallback=False) as app:
        yield app


def kill_first_job(app):
    app.store.register("default", "w1", 60_000)
    [claim] = app.store.claim("default", "w1", 1, 0).claims
    app.store.acknowledge("default", "w1", [Buried(claim, "buried", pack_error("Dead", "no", attempt=1, at_ms=1))])
    return claim.id


def order_options(job):
    return job.group, job.weight, job.sequence, job.halt_on_dead


def test_backlogs_and_halted_sequences_are_shown(run, app):
    assert "no group or sequence" in run("groups").err
    send = app.call("send")
    send.options(sequence="order-1", halt_on_dead=True).enqueue_many([()] * 3)
    dead = kill_first_job(app)
    oldest = send.options(group="early").enqueue()
    while app.store.now_ms() <= oldest.get().enqueued_ms:
        pass
    for priority in (0, 5):
        send.options(group="noisy", priority=priority).enqueue_many([()] * 2)

    [found] = run("groups", "--json").lines
    assert [(one["name"], one["jobs"]) for one in found["groups"]["largest"]] == [("noisy", 4), ("early", 1)]
    assert found["groups"]["oldest"][0]["first_id"] == oldest.id
    assert [(one["sequence"], one["id"], one["error"]) for one in found["halted"]] == [("order-1", dead, "Dead: no")]
    text = run("groups", "--by", "oldest").ended(0, "1 halted").out
    assert text.index("early") < text.index("noisy") < text.index("order-1") < text.index("Dead: no")
    status = run("status").ended(0).out
    assert "has 1 sequence halted" in status
    assert "1 halted: batchq groups" in status
    assert "default: largest noisy (4), oldest early (1)" in status
    assert run("jobs", "--sequence", "order-1").out.count("Its sequence is halted by the dead job") == 2
    assert run("jobs", "--due", "1h").out == ""
    assert not [line for line in run("jobs", "--json").lines if "fire_ms" in line]


def test_partial_scan_is_reported(run, app):
    app.call("send").options(group=lambda n: n).enqueue_many((n,) for n in range(500))
    run("groups", "--scan", "10").ended(0, "only the first 480 groups of default")
    assert run("groups").err == ""


def test_group_and_sequence_can_be_cancelled(run, app):
    send = app.call("send").options(group=lambda group, sequence: group, sequence=lambda group, sequence: sequence)
    send.enqueue_many([("a", None), ("a", "s"), ("a", "s"), ("b", "t"), ("b", "t"), ("b", None)])
    assert "--job-group" in run("cancel", "--group", "a").err
    assert run("cancel", "--job-group", "a").out == "cancelled 3\n"
    assert run("cancel", "--sequence", "t").out == "cancelled 2\n"
    assert [job.args for job in app.jobs()] == [["b", None]]


def test_enqueue_and_export_keep_group_and_sequence_options(run, app):
    flags = "--group", "g", "--weight", "3", "--sequence", "s", "--halt-on-dead"
    run("enqueue", "send", *flags).ended(0)
    run("enqueue", "send", *flags).ended(0)
    exported = run("export", "--state", "delayed").out
    run("import", "-", "--envelope", "--new-ids", stdin=exported).ended(0)
    assert [order_options(job) for job in app.jobs()] == [("g", 3, "s", True)] * 3
    run("enqueue", "send", "--group", "").refused(2, "--group: a name must have 1 to 200")


@pytest.mark.parametrize("style", ["--args", "--kwargs"])
def test_import_reads_group_and_sequence_from_columns(run, app, here, style):
    (here / "rows.csv").write_text(f"n,tenant,order\n1,acme,7\n2,,\n3,{'x' * 201},8\n4,acme,7\n")
    command = "import", "rows.csv", "--job", "load", style, "--weight", "2", "--sequence-column", "order"
    run(*command, "--group-column", "nope").refused(2, "--group-column: there is no column 'nope'")
    run(*command, "--group-column", "tenant").ended(1, "group: a name must have")
    assert sorted(map(order_options, app.jobs())) == [("", 1, "", False), *[("acme", 2, "7", False)] * 2]
    run(*command, "--group-column", "order").ended(2, "the options have changed (group_column)")


def test_import_stops_waiting_at_a_halted_sequence(run, app, here):
    app.enqueue("load", sequence="s", halt_on_dead=True)
    kill_first_job(app)
    (here / "rows.ndjson").write_text("[1]\n[2]\n")
    done = run("import", "rows.ndjson", "--job", "load", "--sequence", "s", "--wait").ended(1)
    assert "2 wait in halted sequences" in done.out
    with pytest.raises(TimeoutError, match=r"waits for sequence 's'.*halted sequence"):
        app.ref(next(app.jobs(state=State.DELAYED)).id).result(0)


def test_doctor_reports_a_halted_sequence(run, app):
    app.call("send").options(sequence="order-1", halt_on_dead=True).enqueue_many([()] * 3)
    kill_first_job(app)
    [finding] = [one for one in run("doctor", "--json").lines if one["about"] == "queues"]
    assert (finding["level"], finding["text"]) == ("warn", "queue default has 1 sequence halted by a dead job")
    assert "batchq groups" in finding["advice"]
