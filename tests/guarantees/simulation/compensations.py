"""Async durable jobs with nested tasks and children, which are cancelled at any moment.

Promise: each saved step of unfinished work is undone exactly once, after all the work that followed it, and every
parent ends. The handlers draw nothing, because their store calls run in threads.
"""

import asyncio
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field

from batchq import JobCancelled, JobDead, ResultCode, SignalTimeout, current_job
from batchq.errors import QueueFull
from batchq.job import Results
from tests.guarantees.simulation.delivery import RESULT_S
from tests.guarantees.simulation.operators import UNFINISHED
from tests.guarantees.simulation.pool import Pool
from tests.guarantees.simulation.store import StoreFaults
from tests.guarantees.simulation.world import Part

MAX_TRIPS = 2
#: How a booking waits for its parts. Those without parts sleep or wait for a signal.
JOINS = ("gather", "nested gather", "collecting gather", "group", "group whose body waits", "wait", "child")


@dataclass(eq=False)
class Booking:
    """It runs a step, and then waits for its parts. If that is cancelled, it makes the calls in `undo`."""

    name: str
    kind: str
    parts: list
    seconds: float
    undo: list[str]
    #: Its parts wait one at a time. They take a lock "before" their step, or "after" a subtask has run it.
    lock: str
    is_finished: bool = False

    def walk(self):
        yield self
        for part in self.parts:
            yield from part.walk()

    def __repr__(self):
        return f"{self.name}: {self.kind} {self.lock and 'locks ' + self.lock} {self.parts or self.seconds} {self.undo}"


@dataclass(eq=False)
class Trip:
    number: int
    root: Booking
    #: It is cancelled in the step with this number, and the store loses this many enqueues of its children.
    cancelling_step: int | None
    losses: int
    ref: object = None
    job_ids: set = field(default_factory=set)
    #: The names of the steps that have returned, and by its key, the name of each that has run.
    saved: set = field(default_factory=set)
    step_keys: dict = field(default_factory=dict)
    is_cancelled: bool = False
    has_lost_child: bool = False
    #: Redis has lost writes since its enqueue, or an operator has removed a child.
    is_disturbed: bool = False

    def is_settled(self, booking):
        """Whether nothing is left to undo."""
        last = f"undo {booking.name} {len(booking.undo) - 1}"
        return booking.is_finished or f"book {booking.name}" not in self.saved or last in self.saved


class Compensations(Part):
    def __init__(self, world):
        super().__init__(world)
        self._trips = []

    def declare(self, app):
        async def trip(number, name):
            trip = self._trips[number]
            trip.job_ids.add(current_job().id)
            await self._book(trip, next(one for one in trip.root.walk() if one.name == name), child)

        options = {"durable": True, "max_attempts": 100, "backoff": [1]}
        app.job(name="trip", queue=self.world.queues[0], result=RESULT_S, **options)(trip)
        child = app.job(name="leg", queue=self.world.queues[-1], **options)(trip)

    def start(self):
        store = self.world.part(Pool)._store
        enqueue, cancel = store.enqueue, store.cancel

        def enqueue_or_lose(queue, jobs, *args, **options):
            """A failover can lose one write and keep the next."""
            parents = (trip for trip in self._trips if jobs[0].batch.rpartition("=")[2] in trip.job_ids)
            if (trip := next(parents, None)) is None or not trip.losses:
                return enqueue(queue, jobs, *args, **options)
            trip.losses, trip.has_lost_child = trip.losses - 1, True
            self.world.log("child lost", f"of trip {trip.number}")
            return Results([ResultCode.OK], {})

        def cancel_and_tell(queue, ids):
            self.world.tell("on_removal", queue)
            return cancel(queue, ids)

        self.world.patch.setattr("batchq.features.steps.concurrent.MAX_DELAY_S", 0)
        self.world.patch.setattr("batchq.features.steps.concurrent.POLL_S", 0)
        self.world.patch.setattr(store, "enqueue", enqueue_or_lose)
        self.world.patch.setattr(store, "cancel", cancel_and_tell)

    def _check(self, trip, holds, promise, description):
        is_excused = trip.is_disturbed or not trip.job_ids.isdisjoint(self.world.removed_ids)
        self.world.check(holds or is_excused, promise, f"trip {trip.number} {description}")

    # -- the handler

    async def _book(self, trip, booking, child, lock=None):
        step = self._step(trip, f"book {booking.name}")
        await (step if lock is None else asyncio.create_task(step))
        try:
            async with lock or nullcontext():
                await self._wait(trip, booking, child)
            booking.is_finished = True
        except* JobCancelled:
            for number, kind in enumerate(booking.undo):
                if kind == "sleep":
                    await current_job().asleep(f"undo {booking.name} {number}", 0.5)
                else:
                    await self._step(trip, f"undo {booking.name} {number}", booking)
            raise

    async def _lock_and_book(self, trip, booking, child, lock):
        async with lock:
            await self._book(trip, booking, child)

    async def _wait(self, trip, booking, child):
        job, name = current_job(), booking.name
        if booking.kind == "sleep":
            await job.asleep(name, booking.seconds)
        elif booking.kind == "signal":
            with suppress(SignalTimeout):
                await job.await_for(name, timeout=booking.seconds)
        elif booking.kind == "child":
            try:
                await job.ainvoke(name, child, trip.number, booking.parts[0].name)
            except JobDead as error:
                trip.job_ids.add(error.job.id)
                self._check(trip, False, "a parent gets its child's end", f"got {error.reason} at {name}")
        else:
            lock = asyncio.Lock() if booking.lock else None
            book = self._lock_and_book if booking.lock == "before" else self._book
            await join(booking.kind, *(book(trip, part, child, lock) for part in booking.parts))

    async def _step(self, trip, name, undone=None):
        world = self.world

        async def function():
            world.log("trip books" if undone is None else f"{undone.kind} compensates", f"{trip.number} {name}")
            self._check(trip, name not in trip.saved, "a saved step runs once", f"repeats {name}")
            is_own = trip.step_keys.setdefault(current_job().step_key, name) == name
            self._check(trip, is_own, "each step has its own key", f"has a used one at {name}")
            self._check_order(trip, name, undone)
            if len(trip.step_keys) == trip.cancelling_step:
                world.log("trip cancelled in a step", trip.number)
                self._cancel(trip)
            await asyncio.sleep(0)

        await current_job().astep(name, function)
        trip.saved.add(name)

    def _check_order(self, trip, name, undone):
        promise, own = "a compensation comes after the work that it undoes", name.split()[1]
        outer = [one.name for one in trip.root.walk() if own.startswith(f"{one.name}.")]
        is_late = any(f"undo {one} " in step for one in outer for step in trip.step_keys.values())
        self._check(trip, not is_late, promise, f"ran {name} too late")
        if undone is not None:
            is_early = not all(trip.is_settled(one) for one in undone.walk() if one is not undone)
            self._check(trip, not is_early, promise, f"ran {name} too early")

    # -- operators and faults

    def actions(self):
        return {self.enqueue: 1.5, self.cancel: 1, self.crash: 2, self.lose_writes: 0.5 * self.world.is_redis}

    def _draw(self, name, depth):
        rng = self.rng
        kind = rng.choice((*JOINS, "child") if self.world.chance((1, 0.5, 0.2, 0)[depth]) else ("sleep", "signal"))
        size = 0 if kind not in JOINS else 1 if kind == "child" else 2
        parts = [self._draw(f"{name}.{number}", depth + 1) for number in range(size)]
        undo = [*rng.choices(("step", "sleep"), k=rng.randint(0, 2)), "step"]
        seconds = rng.choice((1, 10, 30))
        lock = rng.choices(("after", "before", ""), (3, 2, 5))[0] if size > 1 else ""
        return Booking(name, kind, parts, seconds, undo, lock)

    def enqueue(self):
        rng = self.rng
        if len(self._trips) < MAX_TRIPS:
            self.enqueue_trip(self._draw("0", 0), rng.choice((None, rng.randint(1, 5))), rng.randint(0, 2))

    def enqueue_trip(self, root, cancelling_step, losses):
        trip = Trip(len(self._trips), root, cancelling_step, losses)
        with suppress(QueueFull):
            trip.ref = self.world.operator.call("trip").options(when_full="raise").enqueue(trip.number, "0")
            trip.job_ids.add(trip.ref.id)
            self._trips.append(trip)
            self.world.log("trip enqueued", f"{trip.number} {trip.root}")

    def _unfinished(self):
        return [trip for trip in self._trips if trip.ref.status() in UNFINISHED]

    def cancel(self):
        if trips := self._unfinished():
            self._cancel(self.rng.choice(trips))

    def _cancel(self, trip):
        trip.is_cancelled = True
        code = self.world.operator.cancel(trip.ref.id, queue=trip.ref.queue)
        self.world.log("trip cancelled", f"{trip.number} {code}")
        self.world.tell("on_removal", trip.ref.queue)

    def crash(self):
        """Kill a worker between the end of a handler and its outcome."""
        pool = self.world.part(Pool)
        for worker in pool.workers:
            if worker.outcome is not None and any(worker.claim.id in trip.job_ids for trip in self._trips):
                self.world.log("trip crashes")
                pool.crash(worker)
                return

    def lose_writes(self):
        faults = self.world.part(StoreFaults)
        # Without this, few seeds have an unfinished trip at this moment.
        if not self._unfinished():
            self.enqueue()
        if self._unfinished():
            faults.save()
            for _ in range(self.rng.randint(1, 6)):
                self.world.part(Pool).work()
            self.world.log("writes lost under a trip")
            faults.restart()

    def on_data_loss(self, since_ms):
        for trip in self._trips:
            trip.is_disturbed = True

    # -- the end

    def recover(self):
        """A cancellation would also free a parent that waits for a lost child."""
        trips = [trip for trip in self._unfinished() if not (trip.has_lost_child or trip.is_disturbed)]
        if trips and self.world.chance(0.1):
            self._cancel(self.rng.choice(trips))

    def check_end(self):
        for trip in self._trips:
            state = trip.ref.status()
            self.world.seen["trip completes"] += state == "completed"
            is_right = state == "completed" if trip.root.is_finished else state is None and trip.is_cancelled
            self._check(trip, is_right, "a parent completes or is cancelled", f"is {state}")
            left = [one.name for one in trip.root.walk() if not trip.is_settled(one)]
            self._check(trip, not left, "every compensation finishes", f"has not undone {left}")


async def join(kind, first, second):
    match kind:
        case "gather" | "collecting gather":
            await asyncio.gather(first, second, return_exceptions=kind != "gather")
        case "nested gather":
            await asyncio.gather(first, asyncio.gather(second))
        case "wait":
            await asyncio.wait([asyncio.create_task(first), asyncio.create_task(second)])
        case _:
            async with asyncio.TaskGroup() as group:
                group.create_task(second)
                if kind == "group":
                    group.create_task(first)
                else:
                    await first
