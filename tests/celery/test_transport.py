"""What the transport stores, and which store it chooses."""

import json
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from unittest import mock

import pytest

from batchq import App, ConfigError, log
from batchq.stores.redis.transport.link import Link
from tests.support.dependencies import require
from tests.support.servers import free_port

require("celery")

from celery import Celery  # noqa: E402
from kombu import Queue  # noqa: E402
from kombu.common import Broadcast  # noqa: E402
from kombu.exceptions import OperationalError  # noqa: E402

from batchq.admin.stats import stats_of  # noqa: E402
from batchq.celery import revocations  # noqa: E402
from batchq.celery.messages import record_of, to_message  # noqa: E402
from batchq.celery.options import priority_of  # noqa: E402
from batchq.celery.settings import app_for, priority_warnings  # noqa: E402


@pytest.fixture
def new_app(tmp_path, monkeypatch):
    monkeypatch.setenv("BATCHQ_SPOOL", str(tmp_path / "spool"))

    def create(broker, **conf):
        app = Celery(broker=broker, set_as_current=False)
        app.conf.update(broker_transport="batchq.celery:Transport", **conf)
        apps.append(app)
        return app

    apps = []
    yield create
    for app in apps:
        app.close()
        app.conf.broker_transport = None


def jobs_of(app):
    return app.connection_for_write().transport.sender.app


def test_task_is_a_readable_job(site):
    eta = datetime.now(UTC) + timedelta(days=2)
    result = site.task("add").apply_async([1], {"y": 2}, eta=eta, priority=3, time_limit=30)
    job = site.jobs.get(result.id)
    assert (job.job, job.queue, job.args, job.kwargs) == ("add", "celery", [1], {"y": 2})
    assert (job.state, job.priority, job.timeout_ms) == ("delayed", -3, 30_000)
    assert job.since_ms == pytest.approx(eta.timestamp() * 1000, abs=1)


def test_arguments_are_never_moved_to_a_blob(new_app, tmp_path, monkeypatch):
    """The retry of a dead worker's task would send their tags as its arguments."""
    (folder := tmp_path / "blobs").mkdir()
    monkeypatch.setenv("BATCHQ_BLOBS", str(folder))
    monkeypatch.setenv("BATCHQ_MAX_PAYLOAD", "4KiB")
    monkeypatch.setenv("BATCHQ_URL", f"spool:{tmp_path}/jobs")
    with pytest.raises(ConfigError, match="max_payload"):
        new_app(None).send_task("add", ["x" * 5000])
    assert list(folder.iterdir()) == []


def test_other_serializers_show_their_arguments_as_text(site):
    result = site.task("describe").apply_async([{1}], serializer="pickle")
    assert site.jobs.get(result.id).kwargs == {"args": "[{1}]", "kwargs": "{}"}


@pytest.mark.parametrize("task_id", ["order-1", "not a job id"])
def test_reused_task_id_is_enqueued_again(site, task_id):
    for number in range(3):
        site.task("add").apply_async([number, 0], task_id=task_id)
    assert [job.args[0] for job in site.jobs.jobs(state="pending")] == [0, 1, 2]


def test_queue_is_declared_once_and_the_callers_list_is_unchanged(site):
    queue = Queue("reports")
    declare = [queue]
    with site.app.producer_or_acquire() as producer:
        with mock.patch.object(producer, "maybe_declare", wraps=producer.maybe_declare) as maybe_declare:
            for number in range(3):
                site.task("add").apply_async([number, 0], queue=queue, declare=declare, producer=producer)
        assert maybe_declare.call_count == 1
    assert declare == [queue]
    assert site.jobs.store.stats("reports").counts["pending"] == 3


@pytest.mark.parametrize(
    "text", ["1e+22", "-0.0", "NaN", str(2**64), str(-(2**63) - 1), '"\\ud800"', "[" * 252 + "]" * 252], ids=range(7)
)
def test_unusual_json_is_delivered_exactly(site, text):
    job = site.jobs.get(site.task("describe").delay(json.loads(text)).id)
    message = to_message(record_of(job.args, job.kwargs, job.metadata), accept=None)
    assert json.dumps(message.payload[0]) == f"[{text}]"


def test_looking_for_revocations_takes_one_round_trip(site):
    reader = revocations.Reader(site.jobs)
    reader.refresh(0, force=True)
    with mock.patch.object(Link, "ask", autospec=True, side_effect=Link.ask) as ask:
        reader.refresh(0, force=True)
    assert ask.call_count == 1


def test_unsupported_task_and_queue_names_are_sanitized(site):
    job = site.jobs.get(site.app.send_task("send mail!", queue="{eu}:mail").id)
    assert (job.job, job.queue[8:]) == ("send_mail_", "-_eu__mail")


def test_duplicate_of_a_unique_task_is_revoked(site):
    first, second = (site.task("sync").delay("acme", reason=reason) for reason in "ab")
    other = site.task("sync").apply_async(["acme"], batchq={"unique": False})
    assert [job.id for job in site.jobs.jobs(state="pending")] == [first.id, other.id]
    assert second.state == "REVOKED"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"batchq": {"max_attempts": 3}}, "cannot use the batchq option max_attempts"),
        ({"batchq": "unique"}, "must be a dict"),
        ({"batchq": {"unique": True}, "serializer": "pickle"}, "must be uncompressed JSON"),
        ({"exchange": "media", "routing_key": "audio.cut"}, "No queue in task_queues is bound"),
        ({"queue": "everyone"}, "does not support broadcast"),
    ],
)
def test_call_with_unsupported_options_is_refused(site, options, message):
    site.app.amqp.queues.add(Broadcast("everyone"))
    with pytest.raises(ConfigError, match=message):
        site.task("add").apply_async([1, 2], **options)
    assert list(site.jobs.jobs()) == []


def test_purge_leaves_native_jobs(site):
    site.task("add").delay(1, 2)
    native = site.jobs.enqueue("native", queue="celery")
    # Like a periodic task's job, this one has no message.
    site.jobs.enqueue("add", [1, 2], queue="celery")
    assert site.app.control.purge() == 2
    assert [job.id for job in site.jobs.jobs()] == [native.id]


def test_ping_without_a_pool_is_empty_and_shutdown_is_refused(site):
    assert site.app.control.ping() == []
    with pytest.raises(ConfigError, match="control command shutdown"):
        site.app.control.shutdown()


def test_backlog_has_its_length_by_every_usual_way(site):
    for priority in (0, 3, 9):
        site.task("add").apply_async([1, 2], priority=priority)
    with site.app.connection_or_acquire() as connection:
        channel = connection.default_channel
        assert channel.queue_declare("celery", durable=True, auto_delete=False).message_count == 3
        assert site.app.amqp.queues["celery"](channel).queue_declare().message_count == 3
        assert channel._size("celery") == 3
        assert [channel.client.llen(name) for name in ("celery", "celery\x06\x163")] == [3, 0]
        with pytest.raises(ConfigError, match="but not lrange"):
            hasattr(channel.client, "lrange")


@pytest.mark.parametrize(
    ("fallback", "has_backend", "is_healthy"), [("true", False, True), ("true", True, False), ("false", False, False)]
)
def test_health_check_fails_while_no_task_is_accepted(new_app, monkeypatch, fallback, has_backend, is_healthy):
    monkeypatch.setenv("BATCHQ_ENQUEUE_TIMEOUT", "50ms")
    monkeypatch.setenv("BATCHQ_FALLBACK_EPHEMERAL", "true")
    monkeypatch.setenv("BATCHQ_FALLBACK", fallback)
    url = f"redis://127.0.0.1:{free_port()}/0"
    app = new_app(url, result_backend=url if has_backend else None)
    with app.connection() as connection, nullcontext() if is_healthy else pytest.raises(OperationalError):
        connection.ensure_connection(max_retries=0)
    if fallback == "true":
        app.send_task("add", ignore_result=True)
        assert stats_of(jobs_of(app).producer)["spool"]["jobs"] == 1


def test_celery_cannot_consume(site):
    with site.app.connection() as connection, pytest.raises(ConfigError, match="batchq start"):
        site.app.amqp.TaskConsumer(connection).consume()


def test_configured_store_replaces_the_broker(new_app, tmp_path, monkeypatch):
    monkeypatch.setenv("BATCHQ_URL", f"spool:{tmp_path}/jobs")
    result = new_app("amqp://127.0.0.1:1/a").send_task("add", priority=3)
    with App() as app:
        assert app.get(result.id).priority == 3


@pytest.mark.parametrize(
    ("broker", "conf", "message"),
    [
        ("amqp://user:secret@127.0.0.1:1/b", {}, r"user:\*\*\*@.* is not a single Redis server. Set BATCHQ_URL"),
        ("redis://127.0.0.1:1/1", {"broker_password": "secret"}, "does not read broker_password"),
        ("redis://127.0.0.1:1/2", {"broker_transport_options": {"batchq_app": "os:sep"}}, "expected a batchq App"),
        ("redis://127.0.0.1:1/3", {"broker_transport_options": {"batchq_app": App()}}, "this App has no URL"),
    ],
)
def test_store_is_never_guessed(new_app, broker, conf, message):
    with pytest.raises(ConfigError, match=message):
        new_app(broker, **conf).send_task("add")


def test_outage_uses_the_fallback_spool(new_app, monkeypatch):
    monkeypatch.setenv("BATCHQ_ENQUEUE_TIMEOUT", "50ms")
    monkeypatch.setenv("BATCHQ_FALLBACK_EPHEMERAL", "true")
    app = new_app(f"redis://127.0.0.1:{free_port()}/0")
    app.send_task("add")
    assert stats_of(jobs_of(app).producer)["spool"]["jobs"] == 1

    monkeypatch.setenv("BATCHQ_FALLBACK", "false")
    with pytest.raises(OperationalError):
        new_app(f"redis://127.0.0.1:{free_port()}/0").send_task("add")


@pytest.mark.parametrize("options", [{}, {"batchq_app": App()}])
def test_memory_broker_stays_in_memory(new_app, tmp_path, monkeypatch, options):
    monkeypatch.setenv("BATCHQ_URL", f"spool:{tmp_path}/jobs")
    app = new_app("memory://", broker_transport_options=options)
    result = app.send_task("add", queue="in-memory")
    with app.connection() as connection:
        assert connection.default_channel.basic_get("in-memory", no_ack=True).headers["id"] == result.id
        with pytest.raises(ConfigError, match="memory://"):
            app_for(app, connection)
    assert not (tmp_path / "jobs").exists()


@pytest.mark.parametrize(
    ("url", "options", "warnings"), [("spool:jobs", {}, 1), (None, {"batchq_app": App()}, 1), (None, {}, 0)]
)
def test_memory_broker_warns_once_if_it_hides_a_store(new_app, monkeypatch, caplog, url, options, warnings):
    monkeypatch.setattr("batchq.celery.settings._warned", log.Throttle())
    if url:
        monkeypatch.setenv("BATCHQ_URL", url)
    app = new_app("memory://", broker_transport_options=options)
    for _ in range(2):
        with app.connection_for_write() as connection:
            app.send_task("add", queue="hidden", connection=connection)
    assert caplog.text.count("broker_url is memory://") == warnings


@pytest.mark.parametrize(
    ("broker", "order", "stored", "warns"),
    [
        (None, None, 3, True),
        (None, "redis", -3, False),
        (None, "amqp", 3, False),
        ("amqp://127.0.0.1:1/c", None, 3, False),
        (["sentinel://127.0.0.1:1", "sentinel://127.0.0.1:2"], None, -3, False),
    ],
)
def test_order_of_priorities_is_known_or_asked_for(new_app, tmp_path, monkeypatch, broker, order, stored, warns):
    monkeypatch.setenv("BATCHQ_URL", f"spool:{tmp_path}/jobs")
    app = new_app(broker, broker_transport_options={"batchq_priorities": order})
    assert priority_of(app, 3) == stored
    assert bool(priority_warnings(app, App(f"redis://127.0.0.1:{free_port()}/0"))) == warns
