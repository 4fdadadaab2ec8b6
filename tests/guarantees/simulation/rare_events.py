"""Scripts that cause the rare events on purpose. The recovery and the final checks follow each, as in a seeded run."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from batchq import Breaker, Dead, Limit
from tests.guarantees.simulation.backpressure import Backpressure
from tests.guarantees.simulation.batches import Batches
from tests.guarantees.simulation.calls import Behavior
from tests.guarantees.simulation.children import Child, Children
from tests.guarantees.simulation.compensations import JOINS, Booking, Compensations
from tests.guarantees.simulation.delivery import Delivery
from tests.guarantees.simulation.endpoints import Endpoints
from tests.guarantees.simulation.limits import Limits, cost_of
from tests.guarantees.simulation.maps import Maps
from tests.guarantees.simulation.master import SLOW_SWEEP_MS, Master
from tests.guarantees.simulation.operators import Operators
from tests.guarantees.simulation.other_masters import OtherMasters
from tests.guarantees.simulation.outbox import Outbox
from tests.guarantees.simulation.packs import Packs
from tests.guarantees.simulation.pool import Pool
from tests.guarantees.simulation.schedules import Schedules
from tests.guarantees.simulation.sizes import Sizes
from tests.guarantees.simulation.steps import Line, Steps
from tests.guarantees.simulation.store import StoreFaults
from tests.guarantees.simulation.workflows import Workflows

MEMORY, REDIS, BOTH = ("memory",), ("redis",), ("memory", "redis")


class Script(NamedTuple):
    function: Callable
    events: tuple[str, ...]
    stores: tuple[str, ...]
    #: Further arguments of `ScriptedWorld`.
    options: dict


SCRIPTS = []


def causes(*events, on=MEMORY, **options):
    def register(function):
        SCRIPTS.append(Script(function, events, on, options))
        return function

    return register


# -- jobs and operators


@causes("sequence halts", "halted job requeued", "corrected", "dead as buried", "dead as max_attempts", "JobDead")
def let_jobs_die(world):
    world.send("die", sequence="s", halt_on_dead=True)
    world.send(sequence="s")
    world.run_jobs()
    world.part(Operators).correct()
    world.send("die")
    world.send("fail", max_attempts=1)


@causes("dead as expired", "paused", "resumed", "master reloads")
def pause_until_expiry(world):
    world.part(Operators).pause()
    world.send(expires=4)
    world.run_jobs()
    world.part(Master).reload()
    world.wait(5000)


@causes("purged", "enqueue_many", "ResultGone")
def purge_jobs(world):
    world.part(Delivery).enqueue_many()
    world.part(Operators).purge()


@causes("priority goes first", "groups take turns")
def mix_priorities_and_groups(world):
    for _ in range(3):
        world.send(group="g")
    world.send(group="h", weight=2)
    world.send(priority=5)


@causes("QueueFull", settings={"max_pending": {"a": 2}})
@causes("spooled for a full queue", on=REDIS, settings={"max_pending": {"a": 2}, "when_full": "spool"})
@causes("debounced call runs", handler={"unique": lambda number, key: key, "debounce": 1})
@causes("rate reached", handler={"rate": "1/s"})
@causes("costs reach a rate", "dead as too_costly", handler={"limits": [Limit(rate="2/s", cost=cost_of)]})
def send_a_burst(world):
    for _ in range(5):
        world.send()


# -- limits


@causes("limit reached", "override wakes jobs", "overridden limit reached", handler={"limit": 1})
def raise_a_limit(world):
    pool = world.part(Pool)
    second = pool.add_worker()
    calls = [world.send() for _ in range(3)]
    pool.work()
    pool.work(second)
    world.part(Limits).override(calls[0], "h0", {"limit": 2})
    pool.work(second)


@causes("overridden rate reached", "start after an override", handler={"rate": "2/s"})
def lower_a_rate_for_a_while(world):
    calls = [world.send() for _ in range(6)]
    world.part(Limits).override(calls[0], "h0", {"rate": "1/s"}, seconds=3)


@causes("circuit opened", "circuit closed", handler={"breaker": Breaker(1, 1)})
def open_and_close_a_circuit(world):
    world.send()
    world.part(Limits).open_circuit()
    world.run_jobs()
    world.part(Limits).close_circuit()


@causes(
    "probe uses no attempt",
    "dead as circuit_open",
    handler={"breaker": Breaker(1, 1, give_up=5, probes_use_attempts=False)},
)
def fail_every_probe(world):
    world.send(*["fail"] * 20)


# -- workers and masters


@causes("worker crashes", "host disappears", "running job interrupted", "cancelled")
def end_running_jobs(world):
    pool = world.part(Pool)
    for fault in (pool.cancel_running_job, pool.kill_worker, pool.kill_worker):
        world.send()
        pool.work()
        fault()
        world.run_jobs()


@causes("late release arrives", "lease renewed before the reap", on=BOTH)
def nearly_lose_a_job(world):
    world.send()
    world.part(Pool).repeat_release()
    world.part(Pool).suspend_until_reap()


@causes("timers lost", on=BOTH, preferred=[SLOW_SWEEP_MS])
def lose_timers(world):
    world.send(delay=3)
    world.part(OtherMasters).lose_timers()


@causes("other master killed", "workflow interrupted", "workflow joins", "workflow completed", on=BOTH)
def kill_a_master_in_a_workflow(world):
    world.part(Workflows).start_workflow()
    world.part(OtherMasters).kill(max_steps=40)


@causes("other master suspended", "workflow interrupted", on=BOTH)
def suspend_a_master_in_a_workflow(world):
    world.part(Workflows).start_workflow()
    world.part(OtherMasters).suspend(max_steps=40)


# -- batches, maps, packs, workflows, schedules and the outbox


@causes("batch left open")
def fill_the_store_for_a_batch(world):
    world.part(StoreFaults).fill()
    world.part(Batches).enqueue_batch()


@causes("batch kept", "batch callback")
def let_a_member_die(world):
    world.part(Batches).enqueue_batch()
    world.calls[0].script = [Behavior("die")]


@causes("map yields a result", "map yields JobDead", "map ends")
def map_with_a_dead_job(world):
    calls = [world.new_call("map") for _ in range(3)]
    calls[1].script = [Behavior("die")]
    world.part(Maps).map_calls(calls)


@causes("map raises TimeoutError")
def map_on_a_paused_queue(world):
    world.part(Operators).pause()
    world.part(Maps).map()


@causes("pack is bisected", "row runs outside its pack", "packed rows counted")
def import_failing_rows(world):
    world.part(Packs).import_file(["good", "bad", "flaky", "good"])


@causes("worker of a pack crashes")
def crash_in_a_pack(world):
    import_failing_rows(world)
    world.part(Pool).work()
    world.part(Packs).crash_worker()


@causes("workflow cancelled")
def cancel_a_workflow(world):
    world.part(Workflows).start_workflow()
    world.part(Pool).work()
    world.part(Workflows).cancel()


@causes("workflow resumed", "workflow failed", "workflow kept")
def fail_a_workflow_twice(world):
    world.part(Workflows).start_workflow()
    world.calls[0].script = [Behavior("die")] * 2
    world.run_jobs()
    world.wait()
    world.part(Workflows).resume()


@causes("tick due at an edit", "schedule moved")
def move_a_due_schedule(world):
    world.part(Schedules).save("ticks-a")
    world.advance(1500)
    world.part(Schedules).save("ticks-b")
    world.wait(6000)


@causes("rollback", preferred=["rollback"])
@causes("producer dies after its commit", "relayed", preferred=["producer dies after its commit"])
def end_a_transaction(world):
    world.part(Outbox).transaction()


@causes("producer dies before its commit", preferred=["producer dies before its commit"])
@causes("producer dies after its commit", "relayed", preferred=["producer dies after its commit"])
@causes("producer dies after its send", "relayed", preferred=["producer dies after its send"])
def crash_in_a_guarded_transaction(world):
    world.part(Outbox).guarded_transaction()


# -- durable jobs


def send_procedure(world, lines, *behaviors):
    call = world.new_call("enqueue")
    call.script = [Behavior(kind) for kind in behaviors]
    world.part(Steps).add_procedure(call, lines)
    world.enqueue(call)
    return call


@causes("sleep cut short", "signal before the wait", "signal repeated", "signal refused", "restarted")
def operate_a_durable_job(world):
    steps = world.part(Steps)
    call = send_procedure(world, [Line("sleep", "pause", 20), Line("wait", "approval")], "die")
    steps.send(world.operator, call, "approval", has_key=True)
    world.run_jobs()
    steps.repeat_signal()
    steps.run_now()
    world.run_jobs()
    steps.signal()
    steps.restart()


@causes("step fails", "progress renews attempts")
def fail_a_step_once(world):
    send_procedure(world, [Line("step", "charge")], "fail")


@causes("step outlasts its lease", "worker suspended", "another worker has the job")
def suspend_a_step(world):
    world.part(Pool).add_worker()
    send_procedure(world, [Line("step", "charge"), Line("step", "ship")])
    world.run_jobs()


@causes("child's result", "child's JobDead", "parent stops after the enqueue", "parent or child crashes")
def invoke_children(world):
    world.part(Children).enqueue([[Child([]), Child([Dead("refused")])]])
    world.part(Pool).work()
    world.part(Children).crash()


@causes("signal outlasts its run", "third run")
@causes("parent cancelled in a step", "parent compensates")
def signal_a_parent_early(world):
    world.part(Children).enqueue([["sleep"], ["sleep"], ["wait"]])
    world.part(Children).signal()


def booking(kind):
    size = 1 if kind == "child" else 2
    parts = [Booking(f"0.{number}", "sleep", [], 10, ["step"], "") for number in range(size)]
    return Booking("0", kind, parts, 0, ["sleep", "step"], "")


def cancel_a_trip(world, kind):
    world.part(Compensations).enqueue_trip(booking(kind), cancelling_step=2, losses=0)


for join in JOINS:
    causes(f"{join} compensates", "trip cancelled in a step")(partial(cancel_a_trip, kind=join))


@causes("child lost", "trip completes")
def lose_a_child(world):
    world.part(Compensations).enqueue_trip(booking("child"), cancelling_step=None, losses=1)


# -- the faults of Redis


@causes("writes lost under a trip", "writes lost", "restart", on=REDIS)
def lose_writes(world):
    world.part(Compensations).enqueue_trip(booking("gather"), cancelling_step=None, losses=0)
    world.part(Compensations).lose_writes()


@causes("first try: reply lost", "first try: request delayed", "first try", "reply lost", "request delayed", on=REDIS)
def fail_first_tries(world):
    for _ in range(2):
        world.part(Delivery).enqueue_plain()
        world.part(StoreFaults).heal()
        world.wait(10_000)


@causes("workflow in doubt", "schedule change fails", "master sees an outage", "outage", on=REDIS)
def call_during_an_outage(world):
    world.part(StoreFaults).outage()
    world.part(Workflows).start_workflow()
    world.part(Schedules).save()
    world.wait()


@causes("call follows a spooled sequence", "file forwarded in several calls", "spooled", on=REDIS)
def spool_a_sequence(world):
    world.part(Backpressure).spool_sequence()


@causes("job ends before its spooled copy is forwarded", "stall", "forwarded", on=REDIS)
def spool_a_copy(world):
    # The first call loads the script, so that the stalled one stores its job.
    world.send(priority=1)
    world.part(Backpressure).spool_copy()


@causes("worker of a delivery crashes", "receiver answers 503", "endpoint moves", "failures are resent", on=BOTH)
def move_an_endpoint(world):
    endpoints = world.part(Endpoints)
    endpoints.publish(statuses=[503, 503, 400])
    world.part(Pool).work()
    endpoints.crash_worker()
    endpoints.change_endpoint()
    for _ in range(4):
        world.wait()
        world.run_jobs()
    endpoints.resend()


@causes("merged calls", on=REDIS)
def merge_calls(world):
    world.part(Sizes).merged_calls()
