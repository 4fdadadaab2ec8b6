"""A table's waiting packs, interrupted import and feed, as 0.22.0 leaves them."""

import pytest

from tests.support.waiting import until

from .deployment import V0_22, Deployment, has_commit

pytestmark = [pytest.mark.process, pytest.mark.skipif(not has_commit(V0_22), reason="no git history")]

TABLE = "CREATE TABLE items (k int PRIMARY KEY, stock int NOT NULL DEFAULT 3, token uuid, note text, CHECK (k <> 7))"
APP = """
from batchq import App, tables
app = App()
items = tables.register(app, "items", {!r}, where={{}})
feed = app.feed("items", items, on_removed=items.delete)
"""
IMPORT = ("import", "items.csv", "--job", "items", "--app", "shop:app")
START = ("start", "shop:app", "-n", "1", "--burst")


@pytest.fixture
def hosts(tmp_path, postgres):
    """One host before and after its upgrade."""
    postgres.execute(TABLE)
    old, new = Deployment(tmp_path), Deployment(tmp_path)
    old.install_commit(V0_22)
    new.use_current_code()
    (tmp_path / "shop.py").write_text(APP.format(postgres.url))
    return old, new


def write(host, lines, name="items.csv"):
    (host.folder / name).write_text("k,stock,token,note\n" + "".join(f"{line}\n" for line in lines))


@pytest.mark.gate
def test_interrupted_import_and_its_waiting_pack_finish(hosts, postgres):
    """0.22.0 rejects the token `\\N`, so its first pack has other rows than the current code would give it."""
    old, new = hosts
    write(old, [f"{k},,{'\\N' if k == 50 else ''},\\N" for k in range(10, 4510)])
    with old.running(*IMPORT, "--max-pending", "2000"):
        until(lambda: any(one["rows"] for one in new.json("imports")), "a pack waits")
    new.cli(*IMPORT)
    new.cli(*START)
    assert postgres.execute("SELECT count(*), min(stock), count(note) FROM items") == [(4500, 3, 0)]


def test_each_release_runs_the_packs_and_dead_rows_of_the_other(hosts, postgres):
    for number, (importer, worker) in enumerate([hosts, hosts[::-1]]):
        write(importer, [f"{number},1,,tea", f"{number + 2},,,", "7,1,,"], f"{number}.csv")
        importer.cli("import", f"{number}.csv", *IMPORT[2:])
        worker.cli(*START, codes=(0, 1))
    postgres.execute("ALTER TABLE items DROP CONSTRAINT items_k_check")
    old, new = hosts
    new.cli("requeue", "--all", "--yes")
    old.cli(*START)
    assert postgres.execute("SELECT k, stock FROM items ORDER BY k") == [(0, 1), (1, 1), (2, 3), (3, 3), (7, 1)]


def test_feed_continues_on_either_release(hosts, postgres):
    old, new = hosts
    for day, host in enumerate([old, new, old, new], 1):
        write(
            host, [f"{k},{day if k == 20 else 1},," for k in range(10 + day, 60)], name := f"items-2026-01-0{day}.csv"
        )
        host.python("-c", f"import shop; shop.feed.run({name!r})")
        host.cli(*START)
        [feed] = new.json("feeds")
        assert (feed["state"], feed["why"]) == ("current", "0 new, 1 changed, 1 removed" if day > 1 else feed["why"])
    assert postgres.execute("SELECT count(*), max(stock) FROM items") == [(46, 4)]
