"""Which records a table's `delete` removes."""

import pytest

from batchq import tables
from tests.support.dependencies import require

require("psycopg")

from batchq.tables import removals  # noqa: E402


@pytest.fixture
def table(shop):
    shop.sql("CREATE TABLE t (k int PRIMARY KEY, parent int); INSERT INTO t SELECT generate_series(1, 6)")
    return shop.register("t", where={})


def remove(shop, table, keys):
    """Return the reason for each key whose removal has failed."""
    for key in keys:
        table.delete.enqueue(k=key)
    shop.jobs.run_pending()
    return {job.kwargs["k"]: job.errors[0]["error"] for job in shop.app.jobs(state="dead")}


@pytest.mark.parametrize("action", ["NO ACTION", "RESTRICT", "CASCADE", "SET NULL", "SET DEFAULT"])
def test_records_that_others_refer_to_stay_and_need_no_further_call(shop, table, action, monkeypatch):
    shop.sql(f"CREATE TABLE lines (k int REFERENCES t ON DELETE {action}); INSERT INTO lines VALUES (2), (3)")
    calls, delete = [], removals.delete
    monkeypatch.setattr(removals, "delete", lambda *args: calls.append(args) or delete(*args))
    failed = remove(shop, table, range(1, 6))
    assert (sorted(failed), "lines" in failed[2], len(calls)) == ([2, 3], True, 1)
    assert shop.sql("SELECT k FROM t ORDER BY k") == [(2,), (3,), (6,)]
    assert shop.sql("TABLE lines ORDER BY k") == [(2,), (3,)]


@pytest.mark.parametrize("action", ["NO ACTION", "RESTRICT", "CASCADE"])
def test_branch_of_a_tree_is_removed_with_its_parents_first(shop, table, action):
    shop.sql(f"ALTER TABLE t ADD FOREIGN KEY (parent) REFERENCES t ON DELETE {action}")
    shop.sql("UPDATE t SET parent = k - 1 WHERE k IN (2, 3, 4, 6)")
    assert list(remove(shop, table, range(1, 6))) == [5]
    assert shop.sql("SELECT k FROM t ORDER BY k") == [(5,), (6,)]


def test_removal_does_not_cascade_to_records_that_a_policy_hides(shop, table, prefix):
    shop.sql(f"""CREATE TABLE reviews (k int REFERENCES t ON DELETE CASCADE); INSERT INTO reviews VALUES (1);
        ALTER TABLE reviews ENABLE ROW LEVEL SECURITY;
        CREATE ROLE {prefix} LOGIN; GRANT ALL ON t, reviews TO {prefix}""")
    clerk = tables.register(shop.app, "t", shop.database.url.replace("postgres@", f"{prefix}@"), where={})
    assert "records in reviews that row-level security hides may refer to it" in remove(shop, clerk, [1])[1]
    assert shop.sql("TABLE reviews") == [(1,)]
