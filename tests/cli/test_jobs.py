"""Listing, filtering and searching with `batchq jobs`."""

import json
import subprocess
from pathlib import Path

import pytest

from batchq.cli import jobs as command
from batchq.core.formats.batch import NewBatch
from batchq.job import NewJob, pack_row
from tests.support.commands import BATCHQ, JobFactory, Run, environment
from tests.support.logs import restore_logging as restore_logging
from tests.support.waiting import DEADLINE_S


def test_search_and_short_names_do_not_widen_a_purge(run, scene):
    scene.dead("order-4711", job="shop.tasks.send")
    scene.pending("other", customer=4711)
    scene.store.begin("default", NewBatch("b1", "run 4711"))
    found = run("jobs", "--search", "471", "--json").ended(0, "the batch 'run 4711' matches; see `batchq batch b1`")
    assert [job["id"] for job in found.lines] == ["other", "order-4711"]
    assert "order-4711" in run("jobs", "--job", "send").ended(0).out
    assert run("purge", "-s", "dead", "--job", "send").ended(0).out == "purged 0\n"
    run("show", "b1").ended(1, "see `batchq batch b1`")


def test_dead_jobs_can_be_listed_newest_first_across_queues(run, scene):
    for job_id, queue in (("first", "a"), ("second", "b"), ("third", "a")):
        scene.dead(job_id, queue)
        while scene.store.now_ms() <= scene.store.get(queue, job_id).since_ms:
            pass
    assert [job["id"] for job in run("jobs", "--newest", "--json").ended(0).lines] == ["third", "second", "first"]
    run("jobs", "--newest", "--state", "pending").ended(2, "--newest lists dead jobs")


def test_backlog_can_be_counted_and_cancelled_by_argument(run, scene):
    for number, tenant in enumerate(("acme", "small", "acme")):
        scene.pending(f"j{number}", tenant=tenant)
    rows = [line.split()[::2] for line in run("jobs", "--by", "arg:tenant").ended(0).out.splitlines()]
    assert rows == [["JOBS", "ARG:TENANT"], ["2", "acme"], ["1", "small"]]
    run("cancel", "--arg", "acme").ended(2, "tenant=acme")
    assert run("cancel", "--arg", "tenant=acme").ended(0).out == "cancelled 2\n"


def test_deliveries_are_selected_by_endpoint_and_shown_without_credentials(run, scene):
    for name in ("a", "b"):
        scene.store.enqueue("default", [NewJob(name, pack_row("deliver", [f"https://{name}.example/?token=hunter2"]))])
    found = run("jobs", "--endpoint", "https://a.example/?token=hunter2", "--since", "2020-01-01T00:00Z", "--json")
    assert found.ended(0).json["id"] == "a"
    assert "token=***" in run("show", "a").ended(0).out


@pytest.mark.parametrize(
    ("args", "ids"),
    [
        ((), {"a", "d", "d2", "c", "p", "z", "m"}),
        (("--state", "pending"), {"p", "m"}),
        (("--state", "dead"), {"d", "d2"}),
        (("--state", "delayed"), {"z"}),
        (("--state", "active"), {"a"}),
        (("--state", "completed"), {"c"}),
        (("-q", "mail"), {"m"}),
        (("--queue", "default", "--state", "pending"), {"p"}),
        (("--job", "import"), {"d2"}),
        (("--job", "none"), set()),
    ],
)
def test_jobs_are_filtered_by_state_queue_and_handler(
    run: Run, scene: JobFactory, args: tuple[str, ...], ids: set[str]
) -> None:
    scene.dead("d")
    scene.dead("d2", job="import")
    scene.completed("c")
    scene.active("a")
    scene.pending("p")
    scene.pending("m", "mail")
    scene.delayed("z")
    found = run("jobs", *args, "--json").ended(0)
    assert {job["id"] for job in found.lines} == ids
    if ids:
        assert {line.split()[0] for line in run("jobs", *args).ended(0).out.splitlines()[1:]} == ids
    else:
        run("jobs", *args).ended(0, "batchq: no ", " job")


def test_dead_jobs_are_listed_with_reason_and_error(run: Run, scene: JobFactory) -> None:
    scene.dead("d", error="boom \x1b[31m")
    [job] = run("jobs", "--state", "dead", "--json").ended(0).lines
    assert {"id", "queue", "job", "state", "attempts", "priority", "enqueued_ms", "error", "reason", "died_ms"} <= set(
        job
    )
    assert (job["reason"], job["error"]) == ("buried", "boom \x1b[31m")
    assert "\x1b" not in run("jobs").out


def test_truncated_list_is_reported_and_limit_0_lists_everything(run: Run, scene: JobFactory) -> None:
    for number in range(105):
        scene.pending(f"p{number}")
    assert len(run("jobs", "--json").ended(0, "more than 100").lines) == 100
    assert len(run("jobs", "--json", "--limit", "7").ended(0, "more than 7").lines) == 7
    everything = run("jobs", "--json", "--limit", "0").ended(0)
    assert ([job["id"] for job in everything.lines], everything.err) == ([f"p{n}" for n in range(105)], "")
    exactly = run("jobs", "--json", "--limit", "105").ended(0)
    assert (len(exactly.lines), exactly.err) == (105, "")
    assert len(run("jobs", "--limit", "105").ended(0).out.splitlines()) == 106


@pytest.mark.process
def test_long_list_piped_to_head_exits_quietly(here: Path, url: str, scene: JobFactory) -> None:
    for number in range(3000):
        scene.pending(f"p{number}", text="x" * 100)
    command = f"{' '.join(BATCHQ)} jobs --limit 0 --json | head -1; exit ${{PIPESTATUS[0]}}"
    done = subprocess.run(
        ["bash", "-c", command],
        capture_output=True,
        text=True,
        cwd=here,
        env=environment(BATCHQ_URL=url),
        timeout=DEADLINE_S,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert json.loads(done.stdout)["id"] == "p0"


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (("--state", "waiting"), "--state"),
        (("--limit", "-1"), "--limit"),
        (("--limit", "1_0"), "--limit"),
        (("--limit", "many"), "--limit"),
        (("--queue", "a b"), "queue"),
    ],
)
def test_invalid_filters_are_refused(run: Run, args: tuple[str, ...], message: str) -> None:
    run("jobs", *args).refused(2, message)


def test_unknown_queue_prints_the_known_queues(run: Run, scene: JobFactory) -> None:
    scene.pending("p")
    run("jobs", "-q", "defualt").ended(0, "nothing was ever enqueued to queue defualt; known queues: default")


def test_only_a_terminal_gets_the_arguments(scene, url, monkeypatch, capsys):
    scene.pending("a", to="https://ann:secret@host/")
    command.jobs.main(["--url", url], standalone_mode=False)
    assert capsys.readouterr().out.split()[:9] == [
        "ID",
        "QUEUE",
        "JOB",
        "STATE",
        "ATTEMPT",
        "PRI",
        "AGE",
        "STATUS",
        "a",
    ]
    monkeypatch.setattr(command, "on_terminal", lambda: True)
    command.jobs.main(["--url", url], standalone_mode=False)
    shown = capsys.readouterr().out
    assert ("HANDLER" in shown, '"x" to="https://' in shown, "secret" in shown) == (True, True, False)
