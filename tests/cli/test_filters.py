"""Repeated filters, and the names of hosts."""

import pytest

from batchq import App, ConfigError
from batchq.core.reporting.selection import Selection
from batchq.job import Completed
from tests.support.operations import chunk_of

BOTH = "--arg", "tenant=acme", "--arg", "kind=news"


@pytest.fixture
def left(scene):
    """Enqueue four jobs, and return a function that lists the ids of those that remain."""
    ids = [scene.pending(f"{a}-{b}", tenant=a, kind=b) for a in ("acme", "orbit") for b in ("news", "bill")]
    return lambda: [job_id for job_id in ids if scene.store.get("default", job_id)]


def test_arguments_with_different_names_all_apply(run, left):
    assert not run("cancel", *BOTH).ended(0).err
    assert left() == ["acme-bill", "orbit-news", "orbit-bill"]


def test_arguments_all_apply_to_runs(run, scene, left):
    scene.store.register("default", "w", 60_000)
    outcomes = list(map(Completed, scene.store.claim("default", "w", 4, 0).claims))
    scene.store.acknowledge("default", "w", outcomes, runs=[chunk_of(outcomes, scene.store.now_ms())])
    assert [one["job_id"] for one in run("runs", *BOTH, "--json").ended(0).lines] == ["acme-news"]


@pytest.mark.parametrize("line", ["cancel --search acme --search news", "purge -s pending --error a --error b"])
def test_commands_that_delete_refuse_a_second_text(run, left, line):
    run(*line.split()).refused(2, "give it only once")
    assert len(left()) == 4


def test_other_repeated_filters_keep_their_last_value_with_a_warning(run, left):
    first = {"--queue": "mail", "--state": "dead", "--job": "other", "--search": "acme", "--arg": "kind=news"}
    last = {"--queue": "default", "--state": "pending", "--job": "deliver", "--search": "orbit", "--arg": "kind=bill"}
    done = run("jobs", "--json", *map("=".join, [*first.items(), *last.items()]))
    assert done.ended(0, *(f"{flag} is repeated" for flag in first)).json["id"] == "orbit-bill"


def test_empty_tuple_of_arguments_is_refused():
    with pytest.raises(ConfigError, match="empty tuple"):
        Selection(argument=())


@pytest.mark.parametrize(
    ("name", "stored", "matches"),
    [
        ("web1.example.org", "web1-example-org", True),
        ("web_1", "web-1", True),
        ("ip-10-200-100-123.eu-central-1.compute.internal", "ip-10-200-100-123-eu-central-1-compute-i", True),
        ("web1", "web1-example-org", False),
        ("p" * 40 + "-abcde", "p" * 40, False),
    ],
)
def test_host_is_selected_by_its_real_name(name, stored, matches):
    with App("memory:") as app:
        ref = app.enqueue("send")
        app.store.register("default", f"{stored}.boot.1.x", 60_000)
        app.store.claim("default", f"{stored}.boot.1.x", 1, 0)
        assert Selection(host=name).wants(ref.get(), 0) is matches


def test_host_name_that_jobs_do_not_record_whole_is_explained(run, left):
    run("requeue", "--host", "p" * 50).ended(0, f"use --host {'p' * 40}\n")
