"""A feed with `after` waits for its parents, and runs its rows again when their records come and go."""

import os
from itertools import count

import pytest

from batchq import App, ConfigError, Snooze
from batchq.features.feeds.actions import find_feed, request_run
from batchq.features.schedules.queries import pause_schedule


class Estate:
    """Buildings, whose removal deletes their units. The unit "a1" is in the building "a"."""

    def __init__(self, folder, *, has_files=True, on_complete=None, **options):
        self.app = app = App()
        self.folder = folder
        self.buildings, self.units = set(), set()
        #: The units whose rows have run, the keys whose calls fail, and the buildings whose calls wait.
        self.calls, self.down, self.slow = [], set(), set()
        self.slow_s = 600
        self.skips_orphans = False
        self._minutes = count()

        @app.job(max_attempts=1)
        def save_building(key: str):
            if key in self.slow:
                raise Snooze(self.slow_s)
            self.buildings.add(key)

        @app.job(max_attempts=1)
        def delete_building(key: str):
            if key in self.down:
                raise ConnectionError
            self.buildings.discard(key)
            self.units -= {unit for unit in self.units if unit[0] == key}

        @app.job(max_attempts=1)
        def save_unit(key: str):
            self.calls.append(key)
            if key[0] in self.buildings:
                self.units.add(key)
            elif not self.skips_orphans:
                raise LookupError(key)

        def files(name):
            return folder / f"{name}-*.csv" if has_files else None

        self.parent = app.feed(
            "buildings",
            save_building,
            key="key",
            on_removed=delete_building,
            files=files("buildings"),
            on_complete=on_complete and app.job(name="follow")(on_complete),
        )
        self.child = app.feed("units", save_unit, key="key", files=files("units"), after=self.parent, **options)

    def write(self, name, keys):
        minute = 2 * next(self._minutes)
        path = self.folder / f"{name}-{minute}.csv"
        path.write_text("".join(f"{line}\n" for line in ["key", *keys.split()]))
        os.utime(path, (10**9 + 60 * minute,) * 2)
        return path

    def deliver(self, **files):
        """Return the units whose rows run within the next minutes."""
        for name, keys in files.items():
            self.write(name, keys)
        self.calls.clear()
        self.jobs.run_for("6m")
        return sorted(self.calls)

    def state(self):
        status = self.child.status()
        return f"{status.state}: {status.why}"

    def requeue(self):
        self.app.requeue([job.id for job in self.app.jobs(state="dead")])
        self.jobs.run_pending()


@pytest.fixture
def estate(request, tmp_path):
    estate = Estate(tmp_path, **getattr(request, "param", {}))
    with estate.app.testing() as estate.jobs:
        yield estate


def given(**options):
    return pytest.mark.parametrize("estate", [options], indirect=True, ids=["+".join(options)])


def test_child_waits_for_the_first_file_and_the_jobs_of_its_parent(estate):
    assert estate.deliver(units="a1 b1") == []
    assert estate.state() == "running: waiting for the feed buildings"
    estate.slow.add("b")
    assert estate.deliver(buildings="a b") == []
    estate.slow.clear()
    estate.jobs.run_for("11m")
    assert estate.calls == ["a1", "b1"]
    assert estate.state().startswith("current")


@pytest.mark.parametrize("skips_orphans", [False, True])
def test_units_return_with_their_building(estate, skips_orphans):
    estate.skips_orphans = skips_orphans
    estate.deliver(buildings="a b", units="a1 b1")
    assert estate.deliver(buildings="a") == ["a1", "b1"]
    assert skips_orphans or estate.state() == "incomplete: 1 dead job"
    assert estate.deliver(buildings="a b") == ["a1", "b1"]
    assert estate.units == {"a1", "b1"}
    assert estate.state().startswith("current")


def test_new_building_repeats_only_the_dead_rows_and_those_that_have_run_once(estate):
    estate.deliver(buildings="a", units="a1")
    assert estate.deliver(buildings="a b") == ["a1"]
    assert estate.deliver(units="a1 a2 d1") == ["a2", "d1"]
    assert estate.deliver(buildings="a b c") == ["a2", "d1"]
    assert estate.deliver(buildings="a b c d") == ["d1"]
    assert estate.deliver(buildings="a b c d") == []
    assert estate.state().startswith("current")


@pytest.mark.parametrize("is_refused_meanwhile", [False, True])
def test_requeued_removal_leaves_the_child_behind(estate, is_refused_meanwhile):
    estate.deliver(buildings="a b", units="a1 b1")
    estate.down.add("b")
    estate.deliver(buildings="a")
    if is_refused_meanwhile:
        estate.deliver(buildings="")
        assert estate.parent.status().state == "refused"
    assert estate.state().startswith("current")
    estate.down.clear()
    estate.requeue()
    assert estate.state() == "incomplete: buildings has added or removed records since its import"


@given(due="0 6 * * *")
def test_child_leaves_its_old_file_alone_while_the_next_one_is_due(estate):
    estate.jobs.advance("5h")
    estate.deliver(buildings="a b", units="a1 b1")
    estate.jobs.advance("22h")
    assert estate.deliver(buildings="a") == []
    assert estate.state().startswith("running: waiting for its next file")
    assert estate.deliver(units="a1") == ["a1"]
    assert estate.state().startswith("current")


@given(due="0 6 * * *")
def test_child_of_a_stuck_parent_is_late_an_hour_after_its_due_time(estate):
    estate.deliver(buildings="a", units="a1")
    estate.jobs.advance("5h")
    estate.slow.add("b")
    estate.deliver(buildings="a b")
    estate.jobs.advance("25h")
    assert estate.state() == "running: waiting for the feed buildings"
    estate.jobs.advance("1h")
    assert estate.state().startswith("late: waiting for the feed buildings")


def test_child_whose_new_file_waits_for_a_stuck_parent_is_late_after_an_hour(estate):
    estate.deliver(buildings="a", units="a1")
    estate.slow.add("b")
    estate.deliver(buildings="a b", units="a1 b1")
    assert estate.state() == "running: waiting for the feed buildings"
    estate.jobs.advance("61m")
    assert estate.state().startswith("late: a new file has waited")
    assert estate.state().endswith("the feed buildings comes first")


def test_paused_parent_makes_the_child_late(estate):
    estate.deliver(buildings="a", units="a1")
    pause_schedule(estate.app.store, "feed:buildings")
    for feed in estate.app.feeds():
        assert (feed.state, feed.advice) == ("late", "run `batchq schedules resume feed:buildings`")


def test_refused_file_of_the_child_is_not_tried_again_for_a_parent(estate, caplog):
    estate.deliver(buildings="a b", units="a1 b1")
    estate.deliver(units="")
    estate.deliver(buildings="a")
    estate.deliver()
    assert caplog.text.count("feed_refused") == 1


def test_restored_child_waits_for_its_restored_parent(estate):
    estate.deliver(buildings="a b", units="a1 b1")
    estate.buildings.clear()
    estate.units.clear()
    for name in ("units", "buildings"):
        request_run(estate.app.store, find_feed(estate.app.store, name), backup_age_ms=3_600_000)
    assert estate.deliver() == ["a1", "b1"]
    assert estate.units == {"a1", "b1"}


def test_feed_also_follows_the_parents_of_its_parents(tmp_path):
    estate = Estate(tmp_path, has_files=False)
    leases = estate.app.feed("leases", estate.app.job(name="lease")(lambda key: None), key="key", after=[estate.child])
    with estate.app.testing():
        for feed in (estate.parent, estate.child, leases):
            feed.run(estate.write("any", "a b")).wait()
        assert leases.status().state == "current"
        estate.parent.run(estate.write("buildings", "a")).wait()
        assert leases.status().state == "incomplete"


@given(has_files=False)
def test_run_waits_for_the_parents_jobs(estate):
    assert [(feed.name, feed.state) for feed in estate.app.feeds()] == [("buildings", "late")]
    estate.slow.add("a")
    estate.slow_s = 2
    estate.parent.run(estate.write("buildings", "a"))
    estate.jobs.run_pending()
    estate.slow.clear()
    assert estate.child.run(estate.write("units", "a1"), dry_run=True).summary.feed["new"] == 1
    assert estate.buildings == set()
    estate.child.run(estate.write("units", "a1")).wait()
    assert estate.state().startswith("current")


def test_job_can_run_the_child_only_once_the_parent_has_ended(tmp_path):
    estate = Estate(tmp_path, has_files=False, on_complete=lambda batch: estate.child.run(units))
    units = estate.write("units", "a1")
    too_early = estate.app.job(name="too_early", max_attempts=1)(lambda: estate.child.run(units))
    with estate.app.testing(raises=False) as jobs:
        estate.slow.add("a")
        estate.parent.run(estate.write("buildings", "a"))
        too_early.enqueue()
        jobs.run_pending()
        [dead] = estate.app.jobs(state="dead")
        assert "Run it from that feed's on_complete" in str(dead.errors)
        estate.slow.clear()
        jobs.run_for("11m")
        assert estate.state().startswith("current")


def test_run_does_not_wait_without_a_pool(tmp_path, monkeypatch):
    monkeypatch.setattr("batchq.features.feeds.declared._POOL_WAIT_S", 0)
    monkeypatch.setenv("BATCHQ_SPOOL", str(tmp_path / "spool"))
    estate = Estate(tmp_path, has_files=False)
    with estate.app:
        estate.parent.run(estate.write("buildings", "a"))
        with pytest.raises(ConfigError, match="buildings have not ended, and no pool serves queue default"):
            estate.child.run(estate.write("units", "a1"))
        assert len(list(estate.app.jobs())) == 1


def test_run_waits_while_a_pool_restarts(tmp_path, monkeypatch):
    monkeypatch.setattr("batchq.features.feeds.declared._POOL_WAIT_S", 0)
    monkeypatch.setenv("BATCHQ_SPOOL", str(tmp_path / "spool"))
    estate = Estate(tmp_path, has_files=False)
    with estate.app:
        imported = estate.parent.run(estate.write("buildings", "a"))

        def restart_twice():
            yield from (set(), {"default"}, set())
            imported.cancel()
            yield {"default"}

        served = restart_twice()
        monkeypatch.setattr("batchq.features.feeds.declared.served_queues", lambda store: next(served))
        assert estate.child.run(estate.write("units", "a1")).progress().waiting == 1


@given(has_files=False)
def test_child_cannot_run_as_another_feed(estate):
    with pytest.raises(ConfigError, match="is another feed"):
        estate.child.run(estate.write("units", "a1"), group="acme")
