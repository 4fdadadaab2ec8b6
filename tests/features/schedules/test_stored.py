"""The Python API of stored schedules, and their use by real pools."""

import asyncio
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from itertools import pairwise

import pytest

from batchq import App, ConfigError, InvalidSchedule, Middleware, ScheduleError, StoreUnavailable, current_job
from batchq.features.schedules.scheduler import schedulers
from batchq.features.schedules.tasks import ScheduleCleanup, StoredSchedules, UnservedSchedules
from batchq.master.tasks.base import Access
from tests.support.servers import free_port


@pytest.fixture
def app():
    app = App("memory:")
    app.seen = []
    app.digest = app.job(name="digest")(lambda user=0: app.seen.append((user, current_job().scheduled_at)))
    return app


def test_a_schedule_is_saved_paused_run_and_deleted_in_the_harness(app):
    name, options = "digest:ada@example.org", {"cron": "0 8 * * MON", "timezone": "Europe/Berlin", "args": [7]}
    with app.testing() as harness:
        app.save_schedule(app.digest, name=name, **options)
        harness.run_for(timedelta(days=7))
        assert app.seen == [(7, datetime(2026, 1, 5, 7, tzinfo=UTC))]
        before = app.get_schedule(name)
        app.save_schedule(app.digest, name=name, **options)
        assert app.get_schedule(name) == before
        assert (before.stored, before.state, before.outcomes[0].outcome) == (True, "active", "completed")
        app.pause_schedule(name)
        job_id = app.run_schedule(name)
        assert [one.id for one in harness.run_for(timedelta(days=7))] == [job_id]
        app.resume_schedule(name)
        assert len(harness.run_for(timedelta(days=7))) == 1
        assert [app.delete_schedule(name) for _ in range(2)] == [True, False]
        assert (harness.run_for(timedelta(days=7)), app.get_schedule(name)) == ([], None)
        with pytest.raises(ScheduleError, match="No schedule is named"):
            app.pause_schedule(name)


tenant = ContextVar("tenant")


class Tenants(Middleware):
    def before_enqueue(self, job):
        if not tenant.get(None):
            raise ValueError("no tenant")
        job.metadata["tenant"] = tenant.get()
        job.set_group(tenant.get())


def test_runs_have_the_metadata_and_group_of_the_last_save(app):
    class StoredTenants(Tenants):
        applies_to_stored_schedules = True

    async def save(name):
        tenant.set(name)
        await app.asave_schedule(app.digest, name="digest", every=60)

    app.add_middleware(StoredTenants())
    app.schedule(app.digest, name="declared", cron="@yearly")
    with app.testing() as harness:
        for name in ("acme", "zenith"):
            asyncio.run(save(name))
            harness.advance(60)
            assert [(job.metadata, job.group) for job in app.jobs(state="pending")] == [({"tenant": name}, name)]
            harness.run_pending()
        with pytest.raises(ValueError, match=r"^no tenant$"):
            app.save_schedule(app.digest, name="other", every=60)
        assert app.get_schedule("other") is None


def test_middleware_that_has_not_chosen_is_skipped_with_a_warning(app, recwarn):
    app.add_middleware(middleware := Tenants())
    with app.testing():
        app.save_schedule(app.digest, name="digest", every=60)
        warning = recwarn.pop(RuntimeWarning)
        assert ("Tenants.before_enqueue" in str(warning.message), warning.filename) == (True, __file__)
        middleware.applies_to_stored_schedules = False
        app.save_schedule(app.digest, name="digest", every=60)
        assert not recwarn.list


def test_schedules_on_a_handlers_old_queue_are_reported_once_no_pool_serves_it(app, caplog, monkeypatch):
    monkeypatch.setattr("batchq.features.schedules.tasks.PER_CALL", 2)
    with app.testing() as harness:
        for n in range(5):
            app.save_schedule(app.digest, name=f"digest:{n}", every=3600)
        app.save_schedule(app.call("foreign").options(queue="elsewhere"), name="foreign", every=3600)
        app.store.register("default", "old", 1000)
        task = UnservedSchedules(Access(app.store, ["mail"], int), {"digest": "mail"}, ["mail"])
        for reports in (0, 1, 1):
            list(task.slices())
            assert caplog.text.count("schedules_unserved") == reports
            harness.advance(2)
    assert "handler=digest schedules=5" in caplog.text


def test_every_call_has_an_async_form(app):
    async def main():
        async with app.testing() as harness:
            await app.asave_schedule(app.digest.bind(1), name="s", every=60)
            await app.apause_schedule("s")
            await app.aresume_schedule("s")
            await app.arun_schedule("s")
            assert len(await harness.arun_for(60)) == (await app.aget_schedule("s")).runs == 2
            assert [one.name async for one in app.aschedules()] == ["s"]
            assert len(await app.apreview_schedule(every=60)) == 5
            assert await app.adelete_schedule("s")

    asyncio.run(main())


@pytest.mark.gate
def test_both_kinds_are_listed_by_prefix_in_pages(app):
    app.schedule(app.digest, name="d:100x", every=60)
    names = sorted(["d:100x", *(f"d:{n}" for n in range(250))])
    with app.testing():
        for name in {*names, "c", "e"} - {"d:100x"}:
            app.save_schedule(app.digest.options(queue="rare" if name == "d:7" else "default"), name=name, every=60)
        assert [one.name for one in app.schedules("d:")] == names
        assert [one.name for one in app.schedules("d:", after=names[1], limit=3)] == names[2:5]
        assert [one.name for one in app.schedules(queue="rare")] == ["d:7"]
        assert list(app.schedules("\ud800")) == []
        assert app.get_schedule("") is None
        with pytest.raises(ConfigError, match="declared"):
            app.save_schedule(app.digest, name="d:100x", every=1)
        with pytest.raises(ScheduleError, match="Remove it from the app"):
            app.delete_schedule("d:100x")


@pytest.mark.parametrize(
    ("options", "field", "message"),
    [
        ({"cron": "61 * * * *"}, "cron", "minute is not valid"),
        ({"cron": "0 0 30 2 *"}, "cron", "day of month is not valid"),
        ({"cron": "0 0 */20 * 1#2"}, "cron", "never run"),
        ({"cron": ""}, "cron", "is not valid"),
        ({"cron": "² * * * *"}, "cron", "character"),
        ({"cron": "1," * 200 + "1 * * * *"}, "cron", "200 characters"),
        ({"cron": "* * * * *"}, "cron", "at least 5 minutes"),
        ({"cron": None}, "cron", "either a cron expression or an interval"),
        ({"cron": "@daily", "every": "1h"}, "cron", "either a cron expression or an interval"),
        ({"every": "1h", "timezone": "Europe/Paris"}, "timezone", "only to a cron expression"),
        ({"every": 299}, "every", "at least 5 minutes"),
        ({"every": float("nan")}, "every", "longer than"),
        *(
            ({"cron": "@daily", "timezone": zone}, "timezone", "time zone is not known")
            for zone in (
                *("Mars/Base", "", "Europe", "../UTC", "a\0b", "x" * 5000, "tzdata.zi", "\ud800", "__init__/x"),
                *("localtime", "right/Europe/Berlin"),
            )
        ),
    ],
)
def test_invalid_timings_get_a_message_for_end_users(app, options, field, message):
    app.configure(min_schedule_interval="5m")
    for call in (app.preview_schedule, lambda **timing: app.save_schedule(app.digest, name="s", **timing)):
        with pytest.raises(InvalidSchedule, match=message) as caught:
            call(**options)
        assert caught.value.field == field
        assert "=" not in str(caught.value)


@pytest.mark.parametrize(
    "cron",
    ["0,55 * * * *", "0,55 3 * * *", "0 0,23 * * *", "0 0,23 * * MON", "0 0 1,31 * *", "*/20 5 * * * *", "@monthly"],
)
def test_the_shortest_interval_is_the_smallest_gap_between_ticks(app, cron):
    ticks = app.preview_schedule(cron=cron, count=100)
    gap = min(later - earlier for earlier, later in pairwise(ticks))
    app.configure(min_schedule_interval=gap)
    assert app.preview_schedule(cron=cron)
    app.configure(min_schedule_interval=gap + timedelta(seconds=1))
    with pytest.raises(InvalidSchedule, match="too often"):
        app.preview_schedule(cron=cron)


def test_the_preview_is_in_local_time(app):
    with app.testing(start=datetime(2027, 3, 27, 12, tzinfo=UTC)):
        ticks = app.preview_schedule(cron="30 2 * * *", timezone="Europe/Berlin", count=2)
    assert [tick.isoformat() for tick in ticks] == ["2027-03-28T03:00:00+02:00", "2027-03-29T02:30:00+02:00"]


@pytest.mark.parametrize("options", [{"name": ""}, {"name": "a\x1b[2J"}, {"name": "x" * 201}, {"args": ["x" * 70_000]}])
def test_names_and_arguments_are_limited(app, options):
    with pytest.raises(ConfigError, match=r"invalid name|64 KiB"):
        app.save_schedule(app.digest, every=60, **({"name": "s"} | options))


def test_missing_handlers_and_expired_runs_show_as_failing(app):
    with app.testing() as harness:
        app.save_schedule(app.call("gone"), name="gone", every=60)
        app.save_schedule(app.digest.options(queue="paused", expires=5), name="expires", every=60)
        app.pause("paused")
        harness.run_for(70)
        assert [(one.failing, len(one.outcomes)) for one in app.schedules()] == [(True, 1)] * 2
        assert app.store.schedules("default", outcomes=True) == {}


def test_a_run_without_overlap_includes_its_workflow(app):
    @app.job
    def submit():
        with app.workflow() as flow:
            flow.add(app.digest.options(delay=90))

    with app.testing() as harness:
        app.save_schedule(submit, name="s", every=60, overlap=False)
        harness.run_for(180)
        assert (app.get_schedule("s").runs, app.get_schedule("s").overlapped) == (2, 1)


def test_saving_raises_while_redis_is_down(tmp_path):
    app = App(f"redis://127.0.0.1:{free_port()}", spool=tmp_path, enqueue_timeout=0.05)
    with app, pytest.raises(StoreUnavailable):
        app.save_schedule(app.call("digest"), name="s", every=60)


def test_running_pools_follow_saves_moves_and_deletions(rig):
    rig.app("""
@app.job
def beat(): ...
""")
    for _ in range(2):
        rig.start()
    with App(rig.url, prefix=rig.prefix, fallback=False) as app:
        app.save_schedule(app.call("beat"), name="s", every=0.2)
        rig.until(lambda: len(app.get_schedule("s").outcomes) >= 3, "three runs")
        app.save_schedule(app.call("beat").options(queue="unserved"), name="s", every=0.2)
        rig.until(lambda: app.store.stats("unserved").counts["pending"], "a run in a queue without workers")
        app.pause_schedule("s")
        runs = app.get_schedule("s").runs
        assert runs == sum(app.store.stats(queue).totals["enqueued"] for queue in ("default", "unserved"))


def test_an_idle_master_reads_only_the_first_schedule_of_a_queue(app, monkeypatch):
    for n in range(30):
        app.save_schedule(app.digest, name=f"s{n}", cron="@yearly")
    statements = []
    query = app.store._database.query
    monkeypatch.setattr(app.store._database, "query", lambda *args: statements.append(rows := query(*args)) or rows)
    access = Access(app.store, ["default"], lambda: 0)
    for task in (StoredSchedules(access), ScheduleCleanup(access)):
        list(task.slices())
    # Two queues, including the directory, and one schedule.
    assert sum(map(len, statements)) == 3


def test_a_stored_schedule_takes_no_tick_from_one_that_is_later_declared_under_its_name(app):
    with app.testing() as harness:
        app.save_schedule(app.digest, name="digest", every=60, args=["stored"])
        app.schedule(app.digest, name="digest", every=60, args=["declared"])
        [deployed] = schedulers(harness.store, app.registry.schedules.values())
        deployed.run()
        harness.advance(60)
        deployed.run()
        harness.run_pending()
    assert sorted(user for user, _ in app.seen) == ["declared", "stored"]
