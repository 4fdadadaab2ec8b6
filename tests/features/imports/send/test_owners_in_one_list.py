"""A batch handler never gets the rows of two owners in one call, so that tenant middleware works."""

import pytest

from batchq import App, Retry


@pytest.mark.parametrize("pack", [False, True])
def test_each_call_has_the_rows_of_one_owner(tmp_path, pack):
    app, calls = App("memory:"), []

    @app.job(batch=10)
    def load(jobs):
        calls.append([job.metadata["tenant"] for job in jobs])
        if jobs[0].attempt == 1:
            raise Retry("the database is down", after=5)

    (tmp_path / "rows.csv").write_text("number\n1\n2\n")
    with app.testing() as harness:
        for tenant in ("acme", "bolt"):
            app.import_file(tmp_path / "rows.csv", load, pack=pack, group=tenant, metadata={"tenant": tenant})
        harness.run_pending()
        harness.advance(60)
        harness.run_pending()
    assert sorted(calls) == [["acme"] * 2] * 2 + [["bolt"] * 2] * 2
