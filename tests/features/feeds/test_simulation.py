"""A seeded simulation of a feed's promises in docs/guarantees.md: in the end, the target equals the latest file, and
the feed is current only while it does.

Each night changes the export, and draws outages, interrupted imports, lost writes, backlogs, cancellations, purges,
requeues and long pauses. Only a record whose row is rejected, or whose job is dead, may differ. A `Family` adds a
parent whose removals cascade, restores of both targets, and a second state folder. A `TableWorld` has a PostgreSQL
table, which the application shares. Set BATCHQ__TEST_SEEDS to try other seeds.
"""

import json
import random
import sqlite3
import warnings
from collections import Counter
from contextlib import closing, contextmanager, suppress
from typing import Literal

import pytest

from batchq import App, BatchJob, BatchqError, ConfigError, ImportRefused, Snooze, fixed, tables
from batchq.core.storage.chunks import chunked
from batchq.features.feeds.actions import find_feed, mark_restored
from batchq.features.feeds.key_file import KeyFile
from batchq.features.feeds.record import FEEDS, MAX_BACKUP_DAYS
from tests.support.seeds import asked_seeds

NIGHTS = 25
TABLE_NIGHTS = 12
KEYS = [(shop, sku) for shop in ("east", "west") for sku in range(15)]
#: There are few values, so that old ones often return.
GRADES = ("low", "fair", "high")
#: The store's writes, at which an import can be killed.
WRITES = ("enqueue", "purge_ids", "save_expiring_value", "save_import", "close_batch", "begin")


class Killed(BaseException):
    pass


def row(shop: str, sku: int, grade: Literal["low", "fair", "high"], stock: int): ...


class World:
    def __init__(self, seed, folder, name="x", app=None):
        self.rng = random.Random(seed)
        self.name = name
        self.app = app or App()
        #: The worlds that share the app.
        self.worlds = [self]
        self.folder = folder
        self.path = None
        #: By file name: its records, and those whose rows are rejected.
        self.exports = {}
        #: The files that the feed may name: the last one whose import has left a trace, and any later ones.
        self.possible_files = []
        self.states = Counter()
        self.format = ("csv", "ndjson")[seed % 2]
        handler, pack = [("save", False), ("save_many", True), ("save_many", False)][seed % 3]
        self.options = {"key": "shop,sku", "on_removed": f"{name}.remove", "format": self.format, "pack": pack}
        self.source = {key: "low" for key in KEYS if self.rng.random() < 0.7}
        self.target = {}
        #: The records whose rows the latest file has in a form that is rejected.
        self.rejected = set()
        self.failure_rate = 0
        self.calls = 0
        self.handler = self.register()[handler]

    def register(self):
        retries = {"max_attempts": 2, "backoff": fixed(1.5)}

        @self.app.job(name=f"{self.name}.save", **retries)
        def save(shop: str, sku: int, grade: Literal["low", "fair", "high"], stock: int):
            self.write((shop, sku), grade)

        @self.app.job(name=f"{self.name}.save_many", batch=4, signature=row, validate=True, **retries)
        def save_many(jobs: list[BatchJob]):
            for job in jobs:
                try:
                    save(**job.kwargs)
                except ConnectionError as error:
                    job.fail(error)

        @self.app.job(name=f"{self.name}.remove", **retries)
        def remove(shop: str, sku: int):
            self.write((shop, sku), None)

        return {"save": save, "save_many": save_many}

    def write(self, key, grade):
        """A call can fail before or after its write."""
        self.calls += 1
        fails = self.rng.random() < self.failure_rate
        if not fails or self.rng.random() < 0.3:
            self.store(key, grade)
        if fails:
            raise ConnectionError("the database is down")

    def store(self, key, grade):
        self.target[key] = grade

    def change_source(self):
        for key in self.rng.sample(KEYS, self.rng.choice([0, 2, 8])):
            if key in self.source and self.rng.random() < 0.3:
                del self.source[key]
            else:
                self.source[key] = self.rng.choice(GRADES)

    def export(self, *, is_clean=False):
        rows = {key: [(*key, grade, 1)] for key, grade in self.source.items()}
        self.rejected = set()
        for key in [] if is_clean else self.rng.sample(sorted(rows), self.rng.choice([0, 0, 3])):
            # The reader, the app and the feed each reject one of these.
            rows[key] = self.rng.choice([[(*key, "low", "ten")], [(*key, "best", 1)], [*rows[key], (*key, "low", 2)]])
            self.rejected.add(key)
        lines = [one for same in rows.values() for one in same]
        lines += self.rng.sample(lines, 1)
        self.rng.shuffle(lines)
        self.write_file(lines)

    def write_file(self, rows):
        names = ("shop", "sku", "grade", "stock")
        if self.format == "csv":
            lines = [",".join(map(str, one)) for one in [names, *rows]]
        else:
            lines = [json.dumps(dict(zip(names, one, strict=True))) for one in rows]
        self.path = self.folder / f"{self.name}-{len(self.exports)}"
        self.exports[self.path.name] = (dict(self.source), self.rejected)
        self.possible_files.append(self.path.name)
        self.path.write_text("".join(f"{line}\n" for line in lines))

    def run_import(self, max_removed="90%", **options):
        with warnings.catch_warnings(action="ignore"):
            self.app.import_file(
                self.path, self.handler, name=self.name, max_removed=max_removed, **self.options, **options
            )
        self.possible_files = [self.path.name]

    def kill_import(self, store):
        """Stop the import at one of its writes, before or after that takes effect. No later write does."""
        left = self.rng.randrange(20)

        def killing(call):
            def kill(*args, **kwargs):
                nonlocal left
                left -= 1
                if left >= 0:
                    return call(*args, **kwargs)
                if left == -1 and self.rng.random() < 0.5:
                    call(*args, **kwargs)
                raise Killed

            return kill

        with pytest.MonkeyPatch.context() as patch, suppress(Killed):
            for name in WRITES:
                patch.setattr(store, name, killing(getattr(store, name)))
            patch.setattr(KeyFile, "commit", killing(KeyFile.commit))
            self.run_import()

    def lose_writes(self, store):
        """Take the store back to an earlier write of the import, as a failover does. The importer goes on.

        In a Cluster, the node that has the feed's record may keep its writes.
        """
        first = self.rng.randrange(16)
        last = first + self.rng.choice([1, 2, 4, 100])
        keeps_record, writes, possible_files = self.chance(0.3), 0, self.possible_files
        database, save_import = store._database._db, store.save_import

        def fail_over():
            pages = [(one, page) for one in store.imports(FEEDS, 2) for page in (0, 1) if keeps_record]
            kept = {page: store.import_page(FEEDS, *page) for page in pages}
            replica.backup(database)
            for page, data in kept.items():
                save_import(FEEDS, *page, data)

        def losing(call):
            def write(*args, **kwargs):
                nonlocal writes
                if writes == first:
                    database.backup(replica)
                elif writes == last:
                    fail_over()
                writes += 1
                return call(*args, **kwargs)

            return write

        with closing(sqlite3.connect(":memory:")) as replica, pytest.MonkeyPatch.context() as patch:
            for name in WRITES:
                patch.setattr(store, name, losing(getattr(store, name)))
            # The store refuses the jobs of a batch that it has lost.
            with suppress(BatchqError):
                self.run_import()
            if first < writes <= last:
                fail_over()
                self.possible_files = possible_files

    def some_ids(self, state):
        return [job.id for job in self.app.jobs(state=state) if self.rng.random() < 0.5]

    def chance(self, probability):
        return self.rng.random() < probability

    def check_state(self):
        for feed in self.app.feeds():
            if feed.state == "incomplete" and self.chance(0.5):
                with suppress(ConfigError):
                    self.app.accept_feed(feed.id)
        for feed in self.app.feeds():
            next(world for world in self.worlds if world.name == feed.name).check(feed)

    def check(self, feed):
        self.states[feed.state] += 1
        if feed.state == "current":
            assert feed.file in self.possible_files
            source, rejected = self.exports[feed.file]
            target = self.target
            assert {key for key in KEYS if target.get(key) != source.get(key)} <= rejected, feed
            assert not rejected or "rejected" in feed.why

    def work(self, jobs, seconds):
        self.check_state()
        jobs.run_for(seconds)
        self.check_state()

    def night(self, jobs):
        """Return whether the latest file has been imported, and its jobs have ended."""
        self.change_source()
        self.failure_rate = self.rng.choice([0, 0, 0.4, 1])
        self.export()
        if self.chance(0.5):
            self.rng.choice([self.kill_import, self.lose_writes])(jobs.store)
            self.work(jobs, self.rng.choice([0, 2, 60]))
            if self.chance(0.5):
                return False
        self.run_import()
        if self.chance(0.2):
            return False
        self.work(jobs, self.rng.choice([0, 2]))
        has_lost_jobs = self.chance(0.2)
        if has_lost_jobs:
            self.app.cancel(self.some_ids("delayed"))
            self.app.purge(state="dead")
        if self.chance(0.25):
            return False
        self.failure_rate = self.rng.choice([0, 0, 0.6])
        self.app.requeue(self.some_ids("dead"))
        self.work(jobs, 60)
        if self.chance(0.15):
            has_lost_jobs = True
            jobs.advance(f"{self.rng.choice([8, 31, 61])}d")
            self.check_state()
        if has_lost_jobs:
            self.run_import()
            self.work(jobs, 60)
        return True

    def differing(self):
        dead = {(job.kwargs["shop"], job.kwargs["sku"]) for job in self.app.jobs(state="dead")}
        return {key for key in KEYS if self.target.get(key) != self.source.get(key)} - dead - self.rejected


class TableWorld(World):
    """The feed owns one supplier's records, apart from their `note`. It must change nothing else."""

    SCHEMA = """
        CREATE TYPE grade AS ENUM ('low', 'fair', 'high');
        CREATE TABLE items (
            supplier text, shop text, sku int, grade grade NOT NULL, stock int, note text, UNIQUE (supplier, shop, sku)
        );
        INSERT INTO items SELECT 'other', 'east', sku, 'fair', 9, 'theirs' FROM generate_series(0, 14) sku;
        INSERT INTO items VALUES ('acme', 'east', NULL, 'fair', 9, 'no key')
    """
    OTHERS = "SELECT *, xmin::text FROM items WHERE supplier <> 'acme' OR sku IS NULL ORDER BY supplier, sku"

    def __init__(self, seed, folder, url, connection):
        self.url, self.sql = url, connection.execute
        super().__init__(seed, folder)
        self.options = {"key": "shop,sku", "on_removed": self.handler.delete.name, "format": self.format}
        self.sql(self.SCHEMA)
        self.others = self.sql(self.OTHERS).fetchall()
        #: The keys that every file has listed since the application gave their records a note.
        self.noted = set()

    def register(self):
        table = tables.register(self.app, "items", self.url, key="shop,sku", where={"supplier": "acme"})
        return {"save": table, "save_many": table}

    @property
    def target(self):
        query = "SELECT shop, sku, grade FROM items WHERE supplier = 'acme' AND sku IS NOT NULL"
        return {(shop, sku): grade for shop, sku, grade in self.sql(query)}

    @target.setter
    def target(self, value):
        assert value == {}

    def failing(self, writing):
        """A worker's transaction can be refused, meet an outage, or lose the reply to its commit."""

        @contextmanager
        def write(*args, **options):
            self.calls += 1
            fails = self.chance(self.failure_rate)
            if fails and self.chance(0.5):
                raise self.rng.choice([tables.RowRefused("a trigger refuses it"), Snooze(10)])
            with writing(*args, **options) as parts:
                yield parts
            if fails:
                raise Snooze(10)

        return write

    def write_file(self, rows):
        self.noted &= self.source.keys()
        super().write_file(rows)

    def check(self, feed):
        super().check(feed)
        assert self.sql(self.OTHERS).fetchall() == self.others
        assert self.noted <= set(self.sql("SELECT shop, sku FROM items WHERE note = 'mine'"))
        if feed.state == "current":
            query = "UPDATE items SET note = 'mine' WHERE supplier = 'acme' AND sku IS NOT NULL RETURNING shop, sku"
            later = [self.exports[name][0] for name in self.possible_files]
            self.noted = {key for key in self.sql(query) if all(key in source for source in later)}

    def run_import(self, max_removed="90%", **options):
        """The operator accepts the removals that a table's feed doubts."""
        try:
            super().run_import(max_removed, **options)
        except ImportRefused:
            self.app.accept_feed(self.name)
            super().run_import(max_removed, **options)


class Parent(World):
    """Its removals cascade to the child's record with the same key."""

    child = None

    def store(self, key, grade):
        super().store(key, grade)
        if grade is None:
            self.child.target[key] = None


class Child(World):
    parent = None

    def store(self, key, grade):
        if grade is not None and self.parent.target.get(key) is None:
            raise ConnectionError("the foreign key is violated")
        super().store(key, grade)

    def export(self, *, is_clean=False):
        """Most files have no orphans."""
        if is_clean or self.chance(0.8):
            parents = {key for key in self.parent.source if self.parent.target.get(key) or is_clean}
            self.source = {key: self.source.get(key, "low") for key in sorted(parents)} or self.source
        super().export(is_clean=is_clean)

    def run_import(self, max_removed="100%", **options):
        super().run_import(max_removed, **options)


class Family:
    def __init__(self, seed, folder):
        self.rng = random.Random(seed)
        self.parent = Parent(seed, folder, "parent")
        self.app = self.parent.app
        self.child = Child(seed + 1, folder, "child", self.app)
        self.parent.child, self.child.parent = self.child, self.parent
        self.worlds = self.parent.worlds = self.child.worlds = [self.parent, self.child]
        after = self.app.feed("parent", self.parent.handler, **self.parent.options)
        self.app.feed("child", self.child.handler, after=after, **self.child.options)
        self.other_folder = str(folder / "other")
        #: Its time, and the two targets.
        self.backup = None

    def step(self, jobs):
        actions = [self.parent.night, self.child.night] * 3
        actions += [self.requeue, self.repeat_child, self.cascade, self.back_up, self.restore, self.use_other_folder]
        self.rng.choice(actions)(jobs)
        self.parent.check_state()

    def requeue(self, jobs, *, everything=False):
        self.parent.failure_rate = self.child.failure_rate = 0 if everything else self.rng.choice([0, 0.5])
        self.app.requeue([job.id for job in self.app.jobs(state="dead") if everything or self.parent.chance(0.5)])
        self.parent.work(jobs, 60)

    def repeat_child(self, jobs):
        self.child.failure_rate = 0
        self.child.run_import()
        self.child.work(jobs, 60)

    def cascade(self, jobs):
        """A parent leaves for one night, and the child's file stays the same. The removal may need a requeue."""
        parent = self.parent
        self.repair(jobs)
        key = self.rng.choice(sorted(parent.source))
        grade = parent.source.pop(key)
        parent.failure_rate = self.rng.choice([0, 1, 1])
        for _ in range(2):
            parent.export(is_clean=True)
            parent.run_import()
            parent.work(jobs, 60)
            self.repeat_child(jobs)
            self.requeue(jobs, everything=True)
            self.repeat_child(jobs)
            parent.source[key] = grade

    def back_up(self, jobs):
        self.backup = (jobs.store.now_ms(), [dict(world.target) for world in self.worlds])

    def restore(self, jobs):
        began_ms, targets = self.backup
        age_ms = jobs.store.now_ms() - began_ms
        if age_ms > MAX_BACKUP_DAYS * 86_400_000:
            return
        for world, target in zip(self.worlds, targets, strict=True):
            world.target = dict(target)
            mark_restored(jobs.store, find_feed(jobs.store, world.name), age_ms)
        if self.parent.chance(0.5):
            self.repair(jobs)

    def repair(self, jobs):
        """Whatever has happened, a good file for each feed makes both current."""
        for world in self.worlds:
            world.failure_rate = 0
        for world in self.worlds:
            world.export(is_clean=True)
            world.run_import()
            world.work(jobs, 60)
        assert [feed.state for feed in self.app.feeds()] == ["current", "current"]

    def use_other_folder(self, jobs):
        """Another host refuses the next file. It takes over with the previous one, or leaves the file to the first."""
        self.repair(jobs)
        jobs.state_dir, self.other_folder = self.other_folder, jobs.state_dir
        world = self.rng.choice(self.worlds)
        previous = world.path
        world.change_source()
        world.export()
        with pytest.raises(ImportRefused, match="another state folder"):
            world.run_import()
        with pytest.raises(ConfigError, match="nothing that can be accepted"):
            self.app.accept_feed(world.name)
        if world.chance(0.5):
            jobs.state_dir, self.other_folder = self.other_folder, jobs.state_dir
        else:
            latest, world.path = world.path, previous
            for one in self.worlds:
                one.run_import(restart=True)
                one.work(jobs, 60)
            world.path = latest
            # This folder does not know the removals that an earlier backup would need.
            self.back_up(jobs)
        world.run_import()
        world.work(jobs, 60)


@pytest.mark.gate
@pytest.mark.parametrize("seed", asked_seeds("0-1"))
def test_related_feeds_are_current_only_while_their_targets_equal_their_files(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(chunked, "__defaults__", (3, 1 << 20))
    family = Family(seed, tmp_path)
    with family.app.testing() as jobs:
        family.repair(jobs)
        family.back_up(jobs)
        for _ in range(NIGHTS):
            family.step(jobs)
        family.cascade(jobs)
        family.repair(jobs)
        calls = [world.calls for world in family.worlds]
        family.repair(jobs)
        assert [world.calls for world in family.worlds] == calls
    assert family.child.states["incomplete"] > 0


@pytest.mark.gate
@pytest.mark.parametrize("seed", asked_seeds("0-5"))
def test_target_equals_the_latest_file_once_the_jobs_have_ended(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(chunked, "__defaults__", (3, 1 << 20))
    world = World(seed, tmp_path)
    with world.app.testing() as jobs:
        for night in range(NIGHTS):
            if world.night(jobs):
                assert world.differing() == set(), f"night {night}"
        world.failure_rate = 0
        world.export(is_clean=True)
        world.run_import()
        world.write_file([])
        with pytest.raises(ImportRefused):
            world.run_import(max_removed=None)
        world.app.requeue([job.id for job in world.app.jobs(state="dead")])
        jobs.run_for(60)
        assert {key: grade for key, grade in world.target.items() if grade} == world.source
        calls = world.calls
        world.export(is_clean=True)
        world.run_import()
        jobs.run_for(60)
        assert world.calls == calls
        assert [feed.state for feed in world.app.feeds()] == ["current"]
    assert world.states["running"] > 0
    assert world.states["incomplete"] > 0


@pytest.mark.parametrize("seed", asked_seeds("0-1"))
def test_table_equals_the_file_whenever_its_feed_is_current(seed, tmp_path, postgres, monkeypatch):
    import psycopg

    from batchq.tables.database import Database

    with psycopg.connect(postgres.url.replace("+psycopg", ""), autocommit=True) as connection:
        world = TableWorld(seed, tmp_path, postgres.url, connection)
        world.app.registry.replace(world.handler.name, batch=8)
        monkeypatch.setattr(Database, "_writing", world.failing(Database._writing))
        with world.app.testing() as jobs:
            for _ in range(TABLE_NIGHTS):
                world.night(jobs)
            world.failure_rate = 0
            world.export(is_clean=True)
            world.run_import()
            world.work(jobs, 60)
            assert [feed.state for feed in world.app.feeds()] == ["current"]
            assert world.target == world.source
    assert world.states["running"] > 0
