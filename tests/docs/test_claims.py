"""Each promise of the README has a test, as do three promises of the guides."""

import re

import pytest

from tests.docs.pages import ROOT

FIRST = "docs/test_first_programs.py::"
PAGE = "docs/test_docs.py::test_page_code_blocks_run_successfully"
DJANGO = FIRST + "test_job_waits_for_its_django_transaction"
SQLALCHEMY = FIRST + "test_job_waits_for_a_changed_sqlalchemy_session"
OUTAGE = FIRST + "test_job_waits_in_the_spool_while_the_server_is_down"
KILLED_WORKER = FIRST + "test_job_of_a_killed_worker_runs_again"
DEAD_JOB = FIRST + "test_dead_job_shows_its_reason_but_not_its_password"
TYPES = FIRST + "test_annotated_values_arrive_as_their_types"

#: For each page, the words of a claim and the tests that check it. Paths are relative to `tests`.
CLAIMS = {
    "README.md": {
        "jobs that must not be lost": [KILLED_WORKER, OUTAGE],
        # No test judges speed. This one compares the README's table with the results of the benchmark.
        "must be fast": ["docs/test_docs.py::test_readme_figures_match_the_benchmark_results"],
        "It runs on Redis, Valkey or a local directory": [OUTAGE, PAGE],
        "turn CSV, Excel or Parquet rows into jobs": [FIRST + "test_rows_of_csv_excel_and_parquet_files_run"],
        "resume after a crash": [FIRST + "test_killed_import_resumes"],
        "rerun only the rows that you correct": [FIRST + "test_only_corrected_rows_run_again"],
        "Webhooks are signed and retried": [
            PAGE,
            "docs/test_recipes.py::test_only_committed_webhooks_arrive_and_a_retry_keeps_their_order",
        ],
        "a dead receiver does not hold up the others": [
            FIRST + "test_receiver_that_never_answers_holds_up_no_delivery_or_job"
        ],
        "CPU-heavy work runs on all cores": [FIRST + "test_map_runs_an_item_on_every_core_at_once"],
        "and can resume": ["features/parallel/test_map.py::test_killed_map_resumes_and_refuses_a_changed_function"],
        "kills workers, and checks that no job was lost": [
            "cli/test_demo_run.py::test_demo_on_a_temporary_spool_succeeds_and_leaves_no_files"
        ],
        "An accepted job runs at least once": [KILLED_WORKER, OUTAGE],
        "or ends for a reason that you can see": [DEAD_JOB],
        "A master process recovers the jobs of any worker that dies": [KILLED_WORKER],
        "long jobs need no visibility timeout": [
            FIRST + "test_job_that_outlasts_the_default_lease_runs_once",
            # The first is slow, so the gate runs this one, which has a short lease.
            "master/test_leases.py::test_per_job_timeout_overrides_the_handler_and_the_setting_and_outlasts_the_lease",
        ],
        "While Redis is down, new jobs wait in a local spool": [OUTAGE],
        "An annotated `Decimal`, dataclass or pydantic model arrives as its type": [TYPES],
        "A job whose handler's parameters have moved waits instead of running wrongly": [
            FIRST + "test_job_that_no_longer_fits_waits_for_code_that_does"
        ],
        "A job waits for its Django transaction": [DJANGO],
        "or for the SQLAlchemy changes of its own thread or task": [SQLALCHEMY],
        "Workers never share a network connection": [
            FIRST + "test_pool_refuses_a_connection_that_workers_would_share",
            FIRST + "test_pool_refuses_a_sqlite_connection_in_wal_mode",
            "integrations/test_forking.py::test_no_two_processes_share_a_database_connection",
        ],
        "A Redis that evicts jobs is refused": [
            "stores/redis/test_eviction.py::test_producer_refuses_an_evicting_server_until_it_is_corrected",
            "stores/redis/test_eviction.py::test_pool_refuses_an_evicting_server_but_a_burst_drains_it",
        ],
        "An argument with a name such as `password` is masked in the job's errors and history": [DEAD_JOB],
    },
    "docs/arguments.md": {
        "If you pass a value of its parameter's type, the handler gets an equal value, or `enqueue` raises": [
            TYPES,
            FIRST + "test_value_without_an_annotation_arrives_equal_or_is_refused",
        ],
    },
    "docs/jobs.md": {
        "A job waits for the end of a Django transaction": [DJANGO],
        "or of a SQLAlchemy transaction in which the same thread or task has made changes": [SQLALCHEMY],
    },
    "docs/reference/cpu.md": {
        "An item is computed again if a file or a listed folder that it names has changed. "
        "If the function's Python code has read any other file that has changed, the loop raises `ConfigError`": [
            FIRST + "test_resumed_map_notices_changed_files_and_folders"
        ],
    },
}

#: The beginnings of the sentences in those parts of the README that promise nothing.
NOT_CLAIMS = ("It is in beta", "See all guarantees")


def prose(markdown):
    """Return the text on one line, without emphasis and the targets of links."""
    return " ".join(re.sub(r"\[([^]]+)\]\([^)]+\)", r"\1", markdown).replace("**", "").split())


@pytest.mark.parametrize("page", CLAIMS)
def test_claims_are_on_their_page(page):
    text = prose((ROOT / page).read_text("utf-8"))
    assert [words for words in CLAIMS[page] if words not in text] == []


def test_tests_of_the_claims_exist():
    named = {test for claims in CLAIMS.values() for tests in claims.values() for test in tests}
    for test in named:
        path, name = test.split("::")
        assert f"\ndef {name}(" in (ROOT / "tests" / path).read_text("utf-8"), test


def test_each_sentence_of_the_introduction_and_the_guarantees_has_a_claim():
    readme = (ROOT / "README.md").read_text("utf-8")
    # Each of the three uses begins with a promise.
    uses = re.findall(r"^## (?:Import|Send|Use) .*\n\n(.*?\.) ", readme, re.MULTILINE)
    assert len(uses) == 3
    introduction = " ".join([readme[: readme.index("Define a *handler*")], *uses, ""])
    guarantees = readme.split("\n## Guarantees\n")[1].partition("\n## ")[0]
    sentences = re.split(r"(?<=\.) ", prose(introduction + guarantees))
    promises = [sentence for sentence in sentences if not sentence.startswith(NOT_CLAIMS)]
    assert [sentence for sentence in promises if not any(words in sentence for words in CLAIMS["README.md"])] == []
