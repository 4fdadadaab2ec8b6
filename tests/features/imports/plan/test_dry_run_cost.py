"""A dry run checks the same jobs that it counts."""

from batchq import App


def test_dry_run_builds_each_row_once(tmp_path):
    app, built = App(), []

    @app.job(validate=True, group=lambda number: built.append(number))
    def load(number: int): ...

    path = tmp_path / "rows.csv"
    path.write_text("number\n" + "".join(f"{n}\n" for n in range(1500)))
    with app.testing():
        assert app.import_file(path, load, dry_run=True).summary.counts.enqueued == 1500
    # The first rows are also built as a sample.
    assert list(map(int, built[-400:])) == list(range(1100, 1500))
