"""Messages that Celery's own Redis transport has written."""

import gc
import json
import os
import random
from contextlib import suppress
from contextvars import copy_context
from datetime import UTC, datetime, timedelta

import pytest
import redis

from batchq import App, ConfigError
from batchq.errors import StoreUnavailable
from batchq.job import IdempotencyKey
from tests.support.dependencies import require
from tests.support.servers import flavours, free_port
from tests.support.waiting import until

require("celery")

from celery import Celery  # noqa: E402

from batchq.celery import lists, revocations  # noqa: E402
from batchq.celery.entries import task_message  # noqa: E402
from batchq.celery.forwarding import Forwarder, ListSource  # noqa: E402
from batchq.celery.messages import record_of, to_message  # noqa: E402
from batchq.celery.other_apps import other_app_warnings  # noqa: E402
from batchq.celery.sender import Sender, next_key  # noqa: E402

FORWARD = 'app.conf.broker_transport_options["batchq_forward"] = True\n'
KILL_RELAY = """
import os
from batchq.celery import forwarding

def write_and_die(*args, write=forwarding._write):
    result = write(*args)
    app.note("written")
    if len(app.notes("written")) == 3:
        os.kill(os.getpid(), 9)
    return result

forwarding._write = write_and_die
"""


class Killed(BaseException):
    pass


class Broker:
    """`old` sends with Celery's transport, and `jobs` is the store that its messages are forwarded to."""

    def __init__(self, url, jobs, **options):
        self.url, self.jobs, self.prefix = url, jobs, f"t{os.urandom(6).hex()}:"
        self.redis = redis.Redis.from_url(url)
        self.options = {"global_keyprefix": self.prefix, **options}
        self.old = stock_app(url, self.options)
        self.new = stock_app(url, self.options | {"batchq_forward": True, "batchq_app": jobs})
        self.new.conf.broker_transport = "batchq.celery:Transport"
        self.sender = Sender(self.new, jobs)

    def forwarder(self, *queues):
        return Forwarder(self.sender, self.url, queues or ["celery"])

    def forward(self, *queues):
        forwarder = self.forwarder(*queues)
        while forwarder.run():
            pass

    def send(self, numbers, **options):
        return [self.old.send_task("add", [number], **options).id for number in numbers]

    def pending(self, queue="celery"):
        return [job.args[0] for job in self.jobs.jobs(state="pending", queue=queue)]

    def own_keys(self):
        return sorted(key.decode().removeprefix(self.prefix) for key in self.redis.keys(f"{self.prefix}batchq.*"))

    def findings(self):
        return [(one.level, one.text) for one in ListSource(self.sender, self.url).examine(["celery"])]


def stock_app(url, options):
    app = Celery("old", broker=url, set_as_current=False)
    app.conf.update(broker_transport_options=options)
    return app


@pytest.fixture
def new_broker(servers, tmp_path):
    def create(store="redis", settings=None, **options):
        url = servers.get(flavours()[0]).url
        store_url = url if store == "redis" else f"spool:{tmp_path}/jobs"
        jobs = App(store_url, prefix=f"t{os.urandom(6).hex()}", fallback=False, **settings or {})
        made.append(Broker(url, jobs, **options))
        return made[-1]

    # Earlier brokers keep their connections until they are collected, and macOS allows only 256 open files.
    gc.collect()
    made = []
    yield create
    for broker in made:
        broker.jobs.close()
        broker.new.conf.broker_transport = None


@pytest.mark.parametrize("store", ["redis", "spool"])
@pytest.mark.gate
def test_messages_keep_their_order_priority_time_and_ids(new_broker, store):
    broker = new_broker(store, sep=":", priority_steps=list(range(10)))
    eta = datetime.now(UTC) + timedelta(days=1)
    broker.send([-1], priority=7)
    ids = broker.send(range(120))
    [delayed] = broker.send([-2], eta=eta)
    broker.send([120, 121], task_id="reused")
    assert broker.findings()[0][1].startswith("124 messages wait")
    broker.forward()
    assert broker.pending() == [*range(122), -1]
    assert broker.jobs.get(ids[5]).args[0] == 5
    assert broker.jobs.get(delayed).since_ms == pytest.approx(eta.timestamp() * 1000, abs=1)
    assert (broker.own_keys(), broker.findings()) == ([], [])


@pytest.mark.parametrize("options", [{}, {"sep": ":"}])
def test_only_served_queues_of_celery_are_read(new_broker, options):
    broker = new_broker(**options)
    for number, queue in enumerate(["media:hd", "later", "other"]):
        broker.send([number], queue=queue)
    broker.redis.lpush(f"{broker.prefix}emails", "another program's")
    broker.redis.set(f"{broker.prefix}text", "not a list")
    forwarder = broker.forwarder("media_hd", "later", "new", "emails", "text")
    forwarder.run()
    broker.send([3], queue="new")
    forwarder.run()
    assert [broker.pending(queue) for queue in ("media_hd", "later", "other", "new")] == [[0], [1], [], [3]]
    assert broker.redis.llen(f"{broker.prefix}emails") == 1


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2))])
@pytest.mark.gate
def test_pools_that_are_killed_or_overtaken_store_each_message_once(new_broker, monkeypatch, seed):
    broker, rng = new_broker("spool" if seed else "redis"), random.Random(seed)
    monkeypatch.setattr(lists, "MAX_HELD", 7)
    broker.send(range(30))
    broker.redis.lpush(f"{broker.prefix}celery", "invalid")
    broker.send(range(30, 60))
    seen, depth = [], []

    def run_another_pool():
        for key in broker.redis.keys(f"{broker.prefix}batchq.lock:*"):
            broker.redis.delete(key)
        depth.append(1)
        with suppress(Killed):
            broker.forwarder().run()
        depth.pop()
        gc.collect()  # closes the pool's connections
        # Finished jobs no longer hold their ids.
        jobs = list(broker.jobs.jobs(state="pending"))
        seen.extend(job.args[0] for job in jobs)
        for job in jobs:
            broker.jobs.cancel(job.id)

    def disturb():
        if depth[-1] and (chance := rng.random()) < 0.2:
            if chance < 0.08:
                # A killed process runs no cleanup.
                depth[-1] = 0
            elif chance < 0.12:
                raise StoreUnavailable("The reply was lost.")
            elif len(depth) < 3:
                run_another_pool()
        if not depth[-1]:
            raise Killed

    def disturbed(function):
        def call(*args, **kwargs):
            disturb()
            result = function(*args, **kwargs)
            disturb()
            return result

        return call

    for owner, name in ((lists.Lists, "take"), (lists.Lists, "remove"), (broker.jobs.producer, "write")):
        monkeypatch.setattr(owner, name, disturbed(getattr(owner, name)))
    while broker.redis.exists(f"{broker.prefix}celery", f"{broker.prefix}batchq.held:celery"):
        run_another_pool()
    assert seen == list(range(60))
    assert broker.redis.lrange(f"{broker.prefix}batchq.invalid:celery", 0, -1) == [b"invalid"]


@pytest.mark.parametrize("store", ["redis", "spool"])
@pytest.mark.parametrize("sender", ["forwarder", "outcome"])
def test_message_survives_a_crash_after_its_id_was_taken(new_broker, monkeypatch, store, sender):
    broker = new_broker(store)
    broker.send([1], task_id="reused")
    message = task_message(broker.redis.lindex(f"{broker.prefix}celery", 0), "celery", ())
    write = broker.jobs.producer.write

    def take_id_write_and_die(queue, jobs, *args, **kwargs):
        monkeypatch.undo()
        broker.jobs.enqueue("add", [0], queue=queue, job_id="reused")
        write(queue, jobs, *args, **kwargs)
        raise Killed

    def send():
        for key in broker.redis.keys(f"{broker.prefix}batchq.lock:*"):
            broker.redis.delete(key)
        if sender == "forwarder":
            broker.forward()
        else:
            next_key.set(lambda outgoing: IdempotencyKey("outcome", 1))
            broker.sender.publish("celery", message)

    monkeypatch.setattr(broker.jobs.producer, "write", take_id_write_and_die)
    with pytest.raises(Killed):
        copy_context().run(send)
    copy_context().run(send)
    assert broker.pending() == [0, 1]


def test_full_queue_leaves_messages_in_the_list(new_broker):
    broker = new_broker(settings={"max_pending": 3})
    ids = broker.send(range(5))
    broker.forward()
    assert (broker.pending(), broker.own_keys()) == ([0, 1, 2], [])
    broker.jobs.cancel(ids[0])
    broker.forward()
    assert (broker.pending(), broker.redis.llen(f"{broker.prefix}celery")) == ([1, 2, 3], 1)


def test_invalid_messages_are_kept_and_reported(new_broker):
    broker = new_broker(settings={"max_payload": "4KiB"})
    key = f"{broker.prefix}celery"
    broker.send([0])
    good = json.loads(broker.redis.lindex(key, 0))
    broker.redis.lpush(key, b"\xff", "[]", json.dumps(good | {"headers": good["headers"] | {"eta": "soon"}}))
    with broker.old.producer_or_acquire() as producer:
        producer.publish({"not": "a task"}, routing_key="celery")
        producer.publish({"task": "add", "id": "not accepted"}, routing_key="celery", serializer="pickle")
    broker.send(["x" * 5000])
    invalid = broker.redis.lrange(key, 0, -2)
    broker.send([1])
    broker.forward()
    assert broker.pending() == [0, 1]
    assert broker.redis.lrange(f"{broker.prefix}batchq.invalid:celery", 0, -1) == invalid
    [(level, text)] = broker.findings()
    assert (level, text[:34]) == ("warn", "6 messages that cannot become jobs")


def test_other_protocols_clients_and_serializers(new_broker):
    broker = new_broker()
    broker.send([0], serializer="pickle")
    broker.send([1], compression="zlib")
    with broker.old.producer_or_acquire() as producer:
        options = {"routing_key": "celery", "content_type": "application/json", "content_encoding": "utf-8"}
        producer.publish('{"task":"add","id":"a","args":[2],"taskset":"g"}', **options)
        producer.publish("[[3],{},null]", headers={"task": "add", "id": "b"}, **options)
        producer.publish('{"args":[4],"kwargs":{}}', headers={"task": "add", "id": "c"}, **options)
    broker.forward()
    jobs = list(broker.jobs.jobs(state="pending"))
    accept = {"application/json", "application/x-python-serialize"}
    messages = [to_message(record_of(job.args, job.kwargs, job.metadata), accept) for job in jobs]
    assert [message.payload[0][0] for message in messages] == [0, 1, 2, 3, 4]
    assert [job.args[0] for job in jobs[2:]] == [2, 3, 4]
    assert messages[2].headers["group"] == "g"


def test_reserved_messages_are_forwarded_only_when_overdue(new_broker):
    broker = new_broker()
    broker.send([0, 1])
    channel = broker.old.connection_for_read().default_channel
    messages = [channel.basic_get("celery") for _ in range(2)]
    # The worker is killed, so it restores nothing.
    channel.qos._delivered.clear()
    broker.redis.zadd(f"{broker.prefix}unacked_index", {messages[1].delivery_tag: 1})
    broker.forward()
    assert broker.pending() == [1]
    assert broker.findings()[0][1].startswith("1 messages are reserved")


def test_revoke_of_an_unchanged_producer_is_recorded(new_broker):
    broker = new_broker()
    forwarder = broker.forwarder()
    forwarder.run()
    until(lambda: broker.redis.pubsub_channels(f"{broker.prefix}*"), "the pool has subscribed")
    with broker.old.connection_for_write() as connection:
        broker.old.control.broadcast("shutdown", connection=connection)
        broker.old.control.revoke("order-7", connection=connection)
    until(lambda: forwarder.run() or revocations.revoked_ids(broker.jobs) == ["order-7"], "the task is revoked")


def test_broker_that_cannot_be_forwarded_is_refused_or_reported(new_broker):
    broker = new_broker()
    [finding] = ListSource(broker.sender, f"redis://:secret@127.0.0.1:{free_port()}/0").examine([])
    assert "cannot be read" in finding.text
    assert "secret" not in finding.text
    broker.new.conf.broker_write_url = "amqp://127.0.0.1:1"
    with pytest.raises(ConfigError, match="batchq_forward needs one Redis server"):
        ListSource.all_of(broker.sender)


def test_other_apps_are_named_unless_they_are_forwarded(new_broker):
    broker = new_broker()
    others = {name: stock_app(broker.url, broker.options) for name in ("same", "queue", "prefix")}
    others["queue"].conf.task_default_queue = "unserved"
    others["prefix"].conf.broker_transport_options = {}
    others["memory"] = stock_app("memory://", {})
    for name, app in others.items():
        app.main = f"second-{name}"

    def named():
        text = " ".join(other_app_warnings(broker.new, ("celery",)))
        return [name for name in others if f"second-{name} " in text]

    assert named() == ["queue", "prefix"]
    broker.new.conf.broker_transport_options["batchq_forward"] = False
    assert named() == ["same", "queue", "prefix"]


def old_producer(site):
    return stock_app(site.app.conf.broker_url, site.app.conf.broker_transport_options)


@pytest.mark.process
def test_commands_count_the_messages_until_forwarding_is_on(site):
    old = old_producer(site)
    for number in range(3):
        old.send_task("record", [number, "old"], priority=number * 3)
    old.send_task("record", ["expired", "old"], expires=datetime.now(UTC) - timedelta(hours=1))
    site.env |= {"BATCHQ_APP": "shop:app", "BATCHQ_URL": site.app.conf.broker_url}
    for output in (site.burst(), site.run("batchq", "status"), site.run("batchq", "doctor", code=None)):
        assert "4 messages wait in Celery's lists" in output
        assert "batchq_forward" in output
    assert site.notes("old") == []

    with (site.folder / "shop.py").open("a") as file:
        file.write(FORWARD)
    assert "batchq_forward" not in site.burst("--no-preload")
    assert site.notes("old") == [0, 1, 2]


@pytest.mark.process
def test_relay_that_is_killed_after_a_write_is_replaced(site):
    old = old_producer(site)
    for number in range(6):
        old.send_task("record", [number, "old"])
    with (site.folder / "shop.py").open("a") as file:
        file.write(FORWARD + KILL_RELAY)
    with site.pool("-n", "1"):
        assert site.until_noted("old", 6) == list(range(6))
    assert len(site.notes("written")) == 9
