"""`batchq spool forward --database`: waiting work moves to Redis, and the command names what stays."""

import re
import shlex
import shutil
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

import pytest

from batchq import App
from batchq.cli.spool.move import move_database
from batchq.core.formats.batch import NewBatch
from batchq.core.formats.record import callback_start
from batchq.core.formats.states import State
from batchq.core.storage.store import RetentionPeriods
from batchq.core.util.clock import ManualClock
from batchq.errors import SpoolError
from batchq.features.schedules.queries import list_schedules, pause_schedule
from batchq.job import Completed, pack_row
from batchq.spool import SpoolStore
from batchq.spool.engine.schema import connect_in_memory
from batchq.stores.redis.store import RedisStore
from tests.support.operations import DAY_MS, OUTCOMES, Q, a_job, listed, put, register_worker, take
from tests.support.schedules import master

APP = """
from batchq import App, Snooze, current_job

app = App()

@app.job
def load(number):
    if int(number) >= 3 and current_job().token == 1:
        raise Snooze(3600)
    print("row", number)

@app.job(queue="reports")
def publish(batch):
    print("publish", *(batch[name] for name in ("total", "completed", "dead", "cancelled")))

@app.job(sequence="ledger")
def book(entry):
    print("book", entry)

@app.job(durable=True)
def order():
    job = current_job()
    job.step("charge", print, "order charged")
    job.sleep("cool-off", "1h")
    job.step("ship", print, "order shipped")

@app.job
def remind():
    print("reminded")

app.schedule(remind, every=1)
"""


class Killed(BaseException):
    pass


@pytest.fixture
def spool(tmp_path):
    with closing(SpoolStore(tmp_path / "spool")) as opened:
        yield opened


def move(spool, store):
    return move_database(spool.path, store, RetentionPeriods())


def begin(store, batch_id, *job_ids):
    callback = callback_start(pack_row("publish"), batch_id, "", "reports")
    store.begin(Q, NewBatch(batch_id, on_complete=callback))
    put(store, *(a_job(one, batch=batch_id) for one in job_ids))


def end(store, *outcomes):
    store.register(Q, "w1", DAY_MS)
    claims = take(store, want=len(outcomes))
    store.acknowledge(Q, "w1", [OUTCOMES[kind](claim) for kind, claim in zip(outcomes, claims, strict=True)])


def callbacks(store):
    return [entry.text.decode() for entry in store.workflows().poll(Q).entries]


def test_manual_states_the_treatment_of_every_table():
    page = (Path(__file__).parents[3] / "spool/FORMAT.md").read_text()
    section = page.partition("## Moving from a spool to Redis")[2].partition("\n## ")[0]
    cells = re.findall(r"^\|[^|]+\| (?:Moves?|Stays?)\b[^|]*\|([^|]+)\|$", section, re.MULTILINE)
    with closing(connect_in_memory()) as db:
        tables = {name for (name,) in db.execute("SELECT name FROM sqlite_master WHERE type='table'")}
    assert set(re.findall(r"`(\w+)`", "".join(cells))) == tables


def test_app_moves_by_the_steps_of_the_manual(run, here, spool, store, redis_server, prefix):
    def batchq(line):
        return run(*shlex.split(line), env=env).ended(0)

    env = {"BATCHQ_APP": "shop:app", "BATCHQ_URL": f"spool:{spool.path}", "BATCHQ_SPOOL": spool.path}
    (here / "shop.py").write_text(APP)
    (here / "rows.csv").write_text("number\n0\n1\n2\n3\n4\n5\n")
    import_rows = "import rows.csv --job load --on-complete publish"
    batchq(import_rows)
    batchq("enqueue order")
    before = batchq("start -n 1 --burst=ready").out.splitlines()
    assert before == ["row 0", "row 1", "row 2", "order charged"]
    for entry in range(3):
        batchq(f"enqueue book --args [{entry}]")
    master(spool, ["remind"], "default", every=1)
    pause_schedule(spool, "remind")

    env |= {"BATCHQ_URL": redis_server.url, "BATCHQ_PREFIX": prefix}
    for command in ("status", "doctor", "start -n 1 --burst"):
        done = run(*command.split(), env=env | {"BATCHQ_FALLBACK": "0"})
        assert "7 unfinished jobs" in " ".join((done.out + done.err).split()), command
    assert "stay paused in Redis: remind" in batchq("spool forward --database").err
    assert "--database" not in batchq("status").out

    delayed = store.jobs("default", State.DELAYED).jobs
    assert sum(job.since_ms > store.now_ms() + 1_800_000 for job in delayed) == 4
    store.expedite("default", [job.id for job in delayed])
    batchq(import_rows)
    after = batchq("start -n 1 --burst").out.splitlines()
    assert [line for line in after if line.startswith("book")] == ["book 0", "book 1", "book 2"]
    assert [line for line in after if line.startswith(("row", "pub"))] == ["row 3", "row 4", "row 5", "publish 6 6 0 0"]
    assert (after.count("order shipped"), len(after)) == (1, 8)
    master(store, ["remind"], "default", every=1)
    assert [(one.state, one.runs) for one in list_schedules(store)] == [("paused", 0)]


@pytest.mark.gate
@pytest.mark.parametrize("stride", [7, pytest.param(1, marks=pytest.mark.slow)])
def test_move_can_be_killed_before_any_store_call(tmp_path, redis_server, prefix, capsys, stride):
    with closing(SpoolStore(tmp_path / "original")) as spool:
        begin(spool, "ended", "a")
        begin(spool, "half", *"bcde")
        spool.close_batch(Q, "ended")
        spool.close_batch(Q, "half")
        end(spool, "complete", "complete", "bury")
        master(spool, cron="@yearly")
        pause_schedule(spool, "s")
        spool.trip(Q, "partner", DAY_MS)
        spool.pause(Q)

    def killing(call, calls, last):
        def wrapped(*args, **options):
            if next(calls) >= last:
                raise Killed
            return call(*args, **options)

        return wrapped

    for last in range(0, 1000, stride):
        path = str(shutil.copytree(tmp_path / "original", tmp_path / str(last), ignore=shutil.ignore_patterns("wake")))
        with closing(RedisStore(redis_server.url, prefix=f"{prefix}-{last}")) as store:
            calls = count()
            with suppress(Killed), pytest.MonkeyPatch.context() as patch:
                patch.setattr("batchq.stores.fallback.migration.CHUNK_JOBS", 1)
                for owner, name in ((SpoolStore, "_run"), *((store._redis, one) for one in ("run", "run_script"))):
                    patch.setattr(owner, name, killing(getattr(owner, name), calls, last))
                move_database(path, store, RetentionPeriods())
            move_database(path, store, RetentionPeriods())
            assert f"not paused in Redis: {Q};" in capsys.readouterr().err
            assert listed(store, State.PENDING) == ["d", "e"]
            assert listed(store, State.PENDING, queue="reports") == ["ended.complete"]
            assert [one.state for one in list_schedules(store)] == ["paused"]
            assert [(one.name, one.phase) for one in store.gates(Q)] == [("partner", "open")]
            assert callbacks(store) == []
            end(store, "complete", "complete")
            [callback] = callbacks(store)
            assert '"total":4,"completed":3,"dead":1,"cancelled":0' in callback
        if next(calls) <= last:
            break
    assert 30 < last < 900


def test_repeated_move_does_not_take_its_own_pause_for_the_users(spool, store, capsys):
    for job_id in "ab":
        put(spool, job_id)
        assert move(spool, store) == 1
    assert "batchq pause" not in capsys.readouterr().err
    assert not store.stats(Q).paused


def test_callback_waits_for_a_job_that_is_still_in_the_spool(spool, store, capsys):
    begin(spool, "b", "held", "waiting")
    spool.close_batch(Q, "b")
    [held] = take(spool, register_worker(spool, lease_ms=DAY_MS))
    move(spool, store)
    assert "did not close them in Redis: b" in capsys.readouterr().err
    end(store, "complete")
    assert callbacks(store) == []
    spool.acknowledge(Q, "w1", [OUTCOMES["release"](held)])
    move(spool, store)
    end(store, "complete")
    [callback] = callbacks(store)
    assert '"total":2,"completed":2' in callback
    assert callbacks(spool) == []


def test_open_batch_whose_jobs_have_ended_can_be_continued(spool, store):
    begin(spool, "b", "first")
    end(spool, "complete")
    move(spool, store)
    put(store, a_job("second", batch="b"))
    store.close_batch(Q, "b")
    end(store, "complete")
    [callback] = callbacks(store)
    assert '"total":2,"completed":2' in callback


def test_tick_that_fell_due_during_the_move_runs(tmp_path, store):
    with closing(SpoolStore(tmp_path / "old", clock=ManualClock(store.now_ms() - 2 * DAY_MS))) as spool:
        master(spool, cron="@daily")
        move(spool, store)
    master(store, cron="@daily")
    assert len(listed(store, State.PENDING)) == 1


def test_schedule_that_redis_already_has_gets_its_pause(spool, store):
    master(spool, cron="@yearly")
    master(store, cron="@yearly")
    pause_schedule(spool, "s")
    move(spool, store)
    assert [one.state for one in list_schedules(store)] == ["paused"]


@pytest.mark.parametrize("later_step", ["waiting", "added"])
def test_workflow_with_later_steps_refuses_the_move_until_it_is_cancelled(spool, store, later_step):
    with App(f"spool:{spool.path}") as app:
        send = app.job(name="send", queue=Q)(lambda: None)
        with app.workflow("order") as flow:
            first = flow.add(send)
            if later_step == "waiting":
                flow.add(send).after(first)
        if later_step == "added":
            [claim] = take(spool, register_worker(spool))
            spool.acknowledge(Q, "w1", [Completed(claim, b'+{"result":null,"steps":[]}')])
        put(spool, "other")
        with pytest.raises(SpoolError, match=f"nothing was moved.*batchq workflow {flow.id} --cancel"):
            move(spool, store)
        assert (store.queues(), spool.stats(Q).paused) == ([], False)
        flow.cancel()
    assert move(spool, store) == 1
