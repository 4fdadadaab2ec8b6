"""The manual's pattern for undoing steps, and what happens to the other branches when one fails."""

import asyncio
import contextlib
import itertools
import random

import pytest

from batchq import Dead, Middleware, SignalTimeout, State, current_job
from tests.support.logs import reasons
from tests.support.ordering import let_other_tasks_run
from tests.support.pools import on_spool

ITEMS = ("flight", "hotel", "car")


@pytest.mark.gate
@pytest.mark.parametrize("slots", [1, 3])
@pytest.mark.parametrize("replays", [False, True])
def test_trip_is_booked_whole_or_refunded_whole(app, harness, monkeypatch, slots, replays):
    monkeypatch.setattr("batchq.features.steps.concurrent.MAX_DELAY_S", 0.01)
    harness.yield_at_checkpoints = replays
    charged = set()

    def charge(item, fault, cancel_at):
        if (item, fault) == ("hotel", "declined"):
            raise Dead(fault)
        charged.add(item)
        if item == cancel_at:
            app.cancel(current_job().id)
        if (item, fault) == ("hotel", "lost reply"):
            raise ConnectionError

    @app.job(durable=True, max_attempts=2, backoff=[1])
    async def trip(fault, cancel_at):
        job, begun, semaphore = current_job(), [], asyncio.Semaphore(slots)
        await job.astep("begin", lambda: None)

        async def book(item):
            async with semaphore:
                begun.append(item)
                await job.astep(f"charge {item}", charge, item, fault, cancel_at)
                await job.await_for(f"confirm {item}", timeout=20)

        try:
            for result in await asyncio.gather(*map(book, ITEMS), return_exceptions=True):
                if isinstance(result, Exception):
                    raise result
        except Exception:
            for item in reversed(begun):
                await job.astep(f"refund {item}", charged.discard, item)
            raise

    for fault, cancel_at in itertools.product([None, "declined", "lost reply", "timeout"], [None, "flight", "wait"]):
        charged.clear()
        ref = trip.enqueue(fault, cancel_at)
        harness.run_pending()
        if cancel_at == "wait":
            app.cancel(ref.id)
        elif cancel_at is None:
            for item in ITEMS[:2] if fault == "timeout" else ITEMS:
                ref.signal(f"confirm {item}")
        harness.run_for(100)
        assert ref.status() in (None, State.DEAD, State.COMPLETED)
        assert charged == (set() if fault or cancel_at else set(ITEMS)), (fault, cancel_at)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [6, 16, 34])
def test_branches_behind_nested_semaphores_are_refunded_from_a_saved_list(app, harness, monkeypatch, seed):
    """The order of `begun` differs between the replays of these trees."""
    monkeypatch.setattr("batchq.features.steps.concurrent.MAX_DELAY_S", 0)
    monkeypatch.setattr("batchq.features.steps.concurrent.POLL_S", 0)
    charged, failed = set(), set()

    def refund(item):
        if item not in failed:
            failed.add(item)
            raise ConnectionError
        charged.discard(item)

    async def book(item, semaphore, begun):
        job, rng = current_job(), random.Random(f"{seed} {item}")
        begun.append(item)
        await job.astep(f"charge {item}", charged.add, item)
        async with semaphore:
            if item and (rng.random() >= 0.5 or len(item) == 3):
                await job.await_for(item)
                return
            slots = asyncio.Semaphore(rng.randint(1, 2)) if rng.random() < 0.7 else contextlib.nullcontext()
            run = rng.choice([book_in_turn, book])
            parts = (run(item + part, slots, begun) for part in "abc")
            for result in await asyncio.gather(*parts, return_exceptions=True):
                if isinstance(result, Exception):
                    raise result

    async def book_in_turn(item, semaphore, begun):
        async with semaphore:
            await book(item, contextlib.nullcontext(), begun)

    @app.job(durable=True, max_attempts=3, backoff=[1])
    async def trip():
        job, begun = current_job(), []
        await job.astep("begin", lambda: None)
        try:
            await book("", contextlib.nullcontext(), begun)
        except Exception:
            for item in reversed(await job.astep("begun", begun.copy)):
                await job.astep(f"refund {item}", refund, item)
            raise

    ref = trip.enqueue()
    harness.run_pending()
    assert charged
    app.cancel(ref.id)
    harness.run_for(120)
    assert (ref.get(), charged) == (None, set())


def test_no_step_starts_after_its_handler_has_ended_except_in_middleware(app, note, calls):
    has_ended, tasks = asyncio.Event(), []

    class Audit(Middleware):
        async def acall(self, call_next, invocation):
            with contextlib.suppress(LookupError):
                await call_next(invocation)
            has_ended.set()
            await asyncio.wait(tasks)
            await current_job().astep("audit", note, "audit")

    async def charge():
        await has_ended.wait()
        await current_job().astep("charge", note, "charge")

    @app.job(durable=True)
    async def invoice():
        tasks.append(asyncio.create_task(charge()))
        raise LookupError

    app.add_middleware(Audit())
    with app.testing() as harness:
        invoice.enqueue()
        harness.run_pending()
    assert calls == ["audit"]


@pytest.mark.gate
def test_failing_steps_do_not_each_wait_for_all_the_others(app, harness, monkeypatch):
    sizes, wait, count, started = [], asyncio.wait, 100, []
    monkeypatch.setattr(asyncio, "wait", lambda futures, **more: sizes.append(len(futures)) or wait(futures, **more))

    @app.job(durable=True, max_attempts=1)
    async def crawl():
        connection, all_started = asyncio.Lock(), asyncio.Event()

        async def fetch(page):
            started.append(page)
            if len(started) == count:
                all_started.set()
            async with connection:
                await all_started.wait()
                await let_other_tasks_run()
            raise ConnectionError

        await asyncio.gather(*(current_job().astep(f"page {page}", fetch, page) for page in range(count)))

    ref = crawl.enqueue()
    harness.run_pending()
    assert ref.status() is State.DEAD
    assert len(started) == count
    assert sum(sizes) < 5 * count


FIRST_STEP = """
import asyncio


@app.job(durable=True)
def book():
    current_job().step("charge", lambda: note("S") or time.sleep(1000))


@app.job(durable=True)
async def abook():
    await current_job().astep("charge", lambda: note("S") or asyncio.sleep(1000))
"""


@on_spool
def test_cancellation_during_the_first_step_warns_that_nothing_was_undone(rig):
    rig.app(FIRST_STEP)
    pool = rig.start()
    for count, handler in enumerate(["book", "abook"], 1):
        rig.until_started(job := rig.enqueue(handler))
        rig.store.cancel("default", [job])
        rig.until_counts(cancelled=count)
        assert [f"job={job} step=charge" in line for line in pool.lines("step_not_undone")][count - 1 :] == [True]


def test_job_that_was_cancelled_before_its_first_step_continues_under_a_new_claim(app, harness):
    """The master may still interrupt the first claim, and would do so in the middle of the charge."""
    effects = []

    @app.job(durable=True, max_attempts=1)
    def book():
        job = current_job()
        job.step("begin", lambda: app.cancel(job.id).value)
        try:
            job.step("charge", effects.append, f"charge {job.token}")
            job.wait_for("confirm")
        except Exception:
            job.step("refund", effects.append, "refund")
            raise

    ref = book.enqueue()
    harness.run_pending()
    assert (effects, ref.status()) == (["charge 2", "refund"], None)


ENDS_WITHOUT_UNDOING = """
import asyncio


async def hang(in_step):
    await current_job().astep("charge", note, "S")
    await (current_job().astep("book", asyncio.sleep, 1000) if in_step else asyncio.sleep(1000))


def crash():
    current_job().step("charge", note, "S")
    os.kill(os.getpid(), signal.SIGKILL)


RETRIED = dict(max_attempts=2, backoff=[0.01])
app.job(name="retried", durable=True, timeout=0.2, **RETRIED)(hang)
app.job(name="final", durable=True, timeout=0.2, dead_on=JobTimeout)(hang)
app.job(name="killed", durable=True, **RETRIED)(crash)
app.job(name="plain", max_attempts=1)(crash)
"""


@on_spool
@pytest.mark.parametrize("flags", [(), pytest.param(("-c", "2", "--threads"), marks=pytest.mark.slow)])
def test_durable_job_that_dies_of_a_timeout_or_a_kill_warns_once(rig, flags):
    rig.app(ENDS_WITHOUT_UNDOING)
    pool = rig.start(*flags)
    jobs = []
    for call in [("plain",), ("retried", True), ("final", False), ("killed",)]:
        jobs.append(rig.enqueue(*call))
        rig.until_counts(dead=len(jobs))
    assert pool.stop() == 0
    assert [sum(f"job={job} " in line for line in pool.lines("step_not_undone")) for job in jobs] == [0, 1, 1, 1]
    assert rig.job(jobs[2]).attempts == 1


def ship():
    raise ConnectionError


@pytest.mark.parametrize("form", ["plain", "await", "gather", "group"])
def test_cancellation_that_cuts_an_undo_short_is_logged(cancel, caplog, form):
    def plain():
        try:
            current_job().step("ship", ship)
        except ConnectionError:
            current_job().wait_for("refund")
            raise

    async def awaiting():
        try:
            await current_job().astep("ship", ship)
        except ConnectionError:
            refund = current_job().await_for("refund")
            if form == "group":
                async with asyncio.TaskGroup() as group:
                    group.create_task(refund)
            else:
                await (asyncio.gather(refund) if form == "gather" else refund)
            raise

    assert cancel(plain if form == "plain" else awaiting) is None
    [why] = reasons(caplog, "step_not_undone")
    assert "ConnectionError" in why


def test_cancellation_after_a_reminder_is_not_logged(cancel, caplog, note, calls):
    def order():
        try:
            current_job().wait_for("address", timeout=0)
        except SignalTimeout:
            current_job().step("remind", note, "reminded")
            current_job().wait_for("address")

    assert cancel(order) is None
    assert calls == ["reminded"]
    assert reasons(caplog, "step_not_undone") == []
