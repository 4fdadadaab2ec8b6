"""A table's pack of text, as it is stored. A worker of a release without tables must neither run nor lose its rows."""

import pytest

from batchq import App, State, tables
from batchq.core.formats.packs import PackContent
from batchq.core.util.json import orjson
from tests.support.imports import place, spool  # noqa: F401
from tests.support.waiting import until

from .deployment import V0_21, Deployment, has_commit
from .snapshot import DATA

TABLE = "CREATE TABLE orders (number int PRIMARY KEY, note text, name text NOT NULL, total numeric(9,2))"
FILE = 'number;note;name;total\n1;"a;""b""\nc";Zoë;1.234,50\n2;"";;\n'
ROWS = [
    {"number": "1", "note": 'a;"b"\nc', "name": "Zoë", "total": "1234.50"},
    {"number": "2", "note": None, "name": "", "total": None},
]
OLD_APPS = {
    "with the handler": "app.job(name='orders', queue='orders', batch=10)(lambda jobs: None)",
    "without it": "app.job(name='other', queue='orders')(lambda: None)",
}


def send(folder, postgres):
    postgres.execute(TABLE)
    with App(folder.url, prefix=folder.prefix) as app:
        path = folder.folder / folder.write("orders.csv", FILE)
        app.import_file(path, tables.register(app, "orders", postgres.url), state_dir=folder.folder / "state")


def test_recorded_pack_has_its_rows():
    content = PackContent.parse({"pack": (DATA / "text-pack-1.txt").read_text("utf-8")})
    assert (content.values, content.lines) == (ROWS, [2, 4])


def test_import_stores_the_recorded_pack(spool, postgres):  # noqa: F811
    """Another stamp only makes a worker check the rows again."""
    send(spool, postgres)
    [pack] = spool.jobs("orders")
    stored, recorded = orjson.loads(pack._pack_fields["pack"]), orjson.loads((DATA / "text-pack-1.txt").read_bytes())
    recorded[0]["stamp"] = stored[0]["stamp"]
    assert stored == recorded


@pytest.mark.slow
@pytest.mark.skipif(not has_commit(V0_21), reason="no git history")
@pytest.mark.parametrize("old_app", OLD_APPS)
def test_pack_that_dies_in_an_older_worker_can_be_requeued(place, postgres, old_app):  # noqa: F811
    send(place, postgres)
    old = Deployment(place.folder / "old", place.url, place.prefix)
    old.install_commit(V0_21)
    (old.folder / "loading.py").write_text(f"from batchq import App\napp = App()\n{OLD_APPS[old_app]}\n")
    with old.running("start", "loading:app", "-n", "1"):
        until(lambda: place.store.stats("orders").counts["dead"] == 1, "the pack is dead")
    [pack] = place.jobs("orders", State.DEAD)
    place.store.requeue("orders", [pack.id])
    place.write(
        "shop.py", f"from batchq import App, tables\napp = App()\ntables.register(app, 'orders', {postgres.url!r})\n"
    )
    assert place.run("start", "shop:app", "-n", "1", "--burst").code == 0
    assert postgres.execute("SELECT number, note, name, total::text FROM orders ORDER BY 1") == [
        (1, 'a;"b"\nc', "Zoë", "1234.50"),
        (2, None, "", None),
    ]
