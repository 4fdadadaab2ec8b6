"""Job ids chosen by the caller: validation, deduplication and reuse."""

import json
import subprocess
import sys
import unicodedata
from collections.abc import Callable

import pytest

from batchq import App
from batchq.core.formats.states import State
from batchq.errors import ConfigError
from tests.app.helpers import APP, error_from
from tests.support.pool_commands import all_jobs, app_on, call, server_of
from tests.support.pools import on_redis, on_spool
from tests.support.rig import Rig
from tests.support.servers import Server, flavours
from tests.support.snippets import time_limits_after
from tests.support.waiting import DEADLINE_S

IDS = [
    "",
    "a",
    "x" * 200,
    "x" * 201,
    "x" * 10_000,
    "a b",
    "a\nb",
    "a\tb",
    "a:b",
    "a*",
    "a?",
    "a[b]",
    "a{b}",
    "a%sb",
    "../x",
    "a/../b",
    "smile-\U0001f600",
    unicodedata.normalize("NFC", "e\u0301"),
    unicodedata.normalize("NFD", "\xe9"),
    "a\u202eb",
    "-leading",
    "a'b",
    'a"b',
    "a;b",
    "a,b",
    "a@b.c/d+e=f",
    "1e5",
    "NULL",
]
#: The subset that is also tried on the command line.
CLI_IDS = ("", "a b", "-leading", "../x", "a\u202eb", "a/../b", "a@b.c/d+e=f", "1e5")


@on_redis
def test_job_id_is_refused_or_treated_literally_by_every_command(rig: Rig) -> None:
    rig.enqueue_many("work", [()] * 3)
    bystanders = rig.stats().counts["pending"]
    accepted = []
    with app_on(rig) as app:
        for job_id in IDS:
            message = error_from(lambda job_id=job_id: app.enqueue("work", job_id=job_id), ConfigError)  # type: ignore[misc]
            assert message is None or "job_id" in message
            accepted += [job_id] if message is None else []
            if job_id not in CLI_IDS:
                continue  # The command line uses the same check, so a sample is enough.
            ran = call(rig, "enqueue", "work", f"--id={job_id}")
            assert ran.code == (0 if job_id in accepted else 2), (job_id, ran)
            if job_id in accepted:
                assert "already exists" in ran.err, ran
        assert accepted == ["a", "x" * 200, "a:b", "a/../b", "a@b.c/d+e=f", "1e5", "NULL"]
        assert rig.stats().counts["pending"] == bystanders + len(accepted)
        for n, job_id in enumerate(accepted):
            if job_id in CLI_IDS:
                assert call(rig, "show", "--json", "--", job_id).ended(0).json["id"] == job_id
                call(rig, "cancel", "--", job_id).ended(0)
            else:
                assert rig.job(job_id).id == job_id
                app.cancel([job_id])
            assert rig.stats().counts["pending"] == bystanders + len(accepted) - n - 1
    refused = [job_id for job_id in IDS if job_id and job_id not in accepted]
    assert call(rig, "cancel", "--", *refused).code == 1
    assert rig.stats().counts["pending"] == bystanders


@pytest.mark.slow_variants("spool|timeout|pending|delayed|crash|purged|deleted|done|dead")
@pytest.mark.parametrize(
    ("rig", "how"),
    [
        *(("spool", how) for how in ("done", "dead", "cancelled while it runs")),
        *(
            (flavours()[0], how)
            for how in ("done", "dead", "timeout", "crash", "purged", "everything killed", "row deleted")
        ),
        *((flavours()[0], f"cancelled while {state}") for state in ("pending", "delayed", "it runs")),
    ],
    indirect=["rig"],
)
def test_job_id_can_be_reused_however_the_job_ended(rig: Rig, how: str) -> None:
    rig.app(APP + time_limits_after("S"))
    options = {"job_id": "order-7", "timeout": 0.3 if how == "timeout" else None}
    start = ("--remember", "0", "--grace", "200ms", "--lease", "400ms", "--max-attempts", "2")
    with app_on(rig, remember=0) as app:
        delay = 3600 if "delayed" in how else 0.001
        if how in ("cancelled while pending", "purged", "row deleted"):
            delay = 0
        ref = app.enqueue("ends", [how], delay=delay, **options)  # type: ignore[arg-type]
        again = app.enqueue("ends", [how], **options)  # type: ignore[arg-type]
        assert (again.created, again.id) == (False, ref.id)
        ran = call(rig, "enqueue", "ends", "--id", "order-7", "--json").ended(0)
        assert (ran.json["created"], ran.json["id"]) == (False, "order-7")
        if "pending" in how or "delayed" in how:
            call(rig, "cancel", ref.id, BATCHQ_REMEMBER="0").ended(0)
        elif how == "purged":
            call(rig, "purge", "--state", "pending", "--yes", BATCHQ_REMEMBER="0").ended(0)
        elif how == "row deleted":
            assert server_of(rig).hdel(f"{rig.prefix}:{{default}}:rows", ref.id) == 1
            rig.start(*start)
            rig.until(lambda: rig.store.stats("default").totals["dropped"], "the id is dropped")
        else:
            pool = rig.start(*start)
            rig.until_started(ref.id)
            if how == "cancelled while it runs":
                call(rig, "cancel", ref.id, BATCHQ_REMEMBER="0").ended(0)
            elif how == "everything killed":
                pool.process.kill()
                pool.wait()
                (rig.folder / "second").touch()
                pool = rig.start(*start)
            rig.until(
                lambda: (job := rig.store.get("default", ref.id)) is None or job.state is State.DEAD,
                "the job has ended",
            )
            if rig.store.get("default", ref.id) is not None:
                assert not app.enqueue("ends", ["done"], job_id="order-7").created
                call(rig, "purge", "--state", "dead", "--yes", BATCHQ_REMEMBER="0").ended(0)
        (rig.folder / "second").touch()
        before = len(rig.ledger.ends(ref.id))
        rig.until(lambda: app.store.promote("default") is not None and enqueue_again(app), "the id is free")
        if not rig.pools:
            rig.start(*start)
        rig.until(lambda: len(rig.ledger.ends(ref.id)) == before + 1, "the job runs again")
    if rig.kind != "spool":
        left = [name.decode() for name in server_of(rig).keys(f"{rig.prefix}:{{default}}:given")]
        assert not left or server_of(rig).zcard(left[0]) <= 1


def enqueue_again(app: App) -> bool:
    """Enqueue a job with the same id and return whether it was created."""
    return app.enqueue("ends", ["done"], job_id="order-7").created


EVENTS = """
import sys
from app import app
refs = [app.enqueue("work", [n], job_id=f"event-{n}") for n in range(int(sys.argv[1]))]
# Whether a spooled job is a duplicate is not known yet.
print(sum(ref.created and not ref.spooled for ref in refs))
"""


def test_same_ids_from_several_producers_run_once_despite_an_outage(
    serve: Callable[..., Server], rig_on: Callable[..., Rig]
) -> None:
    server = serve("--appendonly", "yes", "--appendfsync", "always")
    rig = rig_on(server)
    rig.app(APP)
    (rig.folder / "events.py").write_text(EVENTS)
    more = {"BATCHQ_FALLBACK_EPHEMERAL": "1", "BATCHQ_ENQUEUE_TIMEOUT": "100ms"}
    rig.start(n=2, **more)

    def send_all() -> list[subprocess.Popen[str]]:
        command = [sys.executable, "events.py", "60"]
        return [
            subprocess.Popen(command, cwd=rig.folder, env=rig.env(**more), stdout=subprocess.PIPE, text=True)
            for _ in range(3)
        ]

    producers = send_all()
    rig.until(lambda: rig.ledger.starts(), "the first jobs start")
    server.kill()
    outputs = [producer.communicate(timeout=DEADLINE_S)[0] for producer in producers]
    assert all(producer.returncode == 0 for producer in producers), outputs
    server.start()
    rig.until(lambda: len({entry.job for entry in rig.ledger.ends()}) == 60, "all jobs have run")
    with app_on(rig) as app:
        assert not any(app.enqueue("work", [n], job_id=f"event-{n}").created for n in range(60))
    rig.until_counts(active=0, pending=0)
    rig.until(lambda: not list((rig.folder / "fallback" / "inbox" / "new").glob("*")), "the inbox is forwarded")
    rig.until_counts(active=0, pending=0, delayed=0)
    assert len(rig.ledger.starts()) == 60


DERIVED = """
import json, sys
from app import app

app.call("work").enqueue_many(
    [{"event": event, "at": sys.argv[1]} for event in json.loads(sys.argv[2])],
    job_id=lambda item: "event-" + "-".join(sorted(f"{key}.{value}" for key, value in item["event"].items())),
)
"""


@on_spool
def test_ids_derived_from_a_payload_are_the_same_in_every_process(rig: Rig) -> None:
    rig.app(APP)
    (rig.folder / "derived.py").write_text(DERIVED)
    events = [{"kind": "paid", "order": n} for n in range(20)]
    reordered = [dict(reversed(event.items())) for event in events]
    for seed, sent in (("1", events), ("2", reordered), ("random", events[::-1])):
        command = [sys.executable, "derived.py", f"made at {seed}", json.dumps(sent)]
        subprocess.run(command, cwd=rig.folder, env=rig.env(PYTHONHASHSEED=seed), check=True)
    assert {job.kwargs["at"] for job in all_jobs(rig, State.PENDING)} == {"made at 1"}
    assert rig.stats().counts["pending"] == rig.stats().totals["enqueued"] == len(events)
