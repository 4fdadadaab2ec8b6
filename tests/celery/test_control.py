"""Remote control commands that need no pool."""

import pytest
import redis

from batchq import App, ConfigError
from tests.support.dependencies import require
from tests.support.servers import free_port

require("celery")

from celery import Celery, chord, exceptions  # noqa: E402

from batchq.celery import revocations  # noqa: E402
from batchq.celery.events import Bus  # noqa: E402
from batchq.celery.sender import Sender  # noqa: E402


def test_unknown_signal_is_refused(site):
    with pytest.raises(ConfigError, match="'SIGNOPE' is no signal"):
        site.app.control.revoke("any", terminate=True, signal="SIGNOPE")


def test_repeated_command_to_send_events_is_stored_once_and_expires(site, monkeypatch):
    for _ in range(3):
        site.app.control.enable_events()
    assert site.jobs.store.stats(revocations.QUEUE).totals["enqueued"] == 1
    reader = revocations.Reader(site.jobs)
    reader.refresh(0, force=True)
    assert reader.events_switch is True
    monkeypatch.setattr(revocations, "KEEP_S", -1)
    assert reader.events_switch is None


def test_command_to_send_events_is_stored_again_after_the_store_has_lost_it(site):
    site.app.control.enable_events()
    site.app.control.enable_events()
    server = redis.Redis.from_url(site.app.conf.broker_url)
    server.delete(*server.keys(f"*{site.jobs.settings.prefix}*"))
    site.app.control.enable_events()
    new_pool = revocations.Reader(site.jobs)
    new_pool.refresh(0, force=True)
    assert new_pool.events_switch is True


def test_event_is_dropped_while_its_server_is_down(tmp_path, caplog):
    celery = Celery(broker=f"redis://127.0.0.1:{free_port()}/0", set_as_current=False)
    bus = Bus(Sender(celery, App(f"spool:{tmp_path}")))
    for _ in range(2):
        bus.publish({}, "task.started")
    assert caplog.text.count("events are dropped") == 1


@pytest.mark.gate
def test_revoking_many_tasks_takes_few_round_trips(site):
    results = [site.task("add").apply_async([1, 2], countdown=3600 if n % 2 else None) for n in range(500)]
    site.app.backend.mark_as_done(results[0].id, 3)
    server = redis.Redis.from_url(site.app.conf.broker_url)
    before = server.info()["total_reads_processed"]
    site.app.control.revoke([result.id for result in results])
    assert server.info()["total_reads_processed"] - before < 100
    assert [result.state for result in results] == ["SUCCESS"] + ["REVOKED"] * 499
    assert isinstance(results[1].result, exceptions.TaskRevokedError)
    assert server.ttl(site.app.backend.get_key_for_task(results[1].id)) > 0
    assert site.jobs.store.stats("celery").counts["pending"] == 500


def test_revocation_without_a_pool_has_no_reply_and_says_that_it_is_stored(site, caplog):
    assert site.app.control.revoke("any", reply=True, timeout=0.01) == []
    assert "The revocation is stored" in caplog.text


@pytest.mark.parametrize("per_call", [30, 3])
def test_revocations_beyond_the_size_of_celerys_set_are_kept(site, monkeypatch, per_call):
    state = revocations.state
    monkeypatch.setattr(state, "REVOKES_MAX", 10)
    monkeypatch.setattr(state, "revoked", type(state.revoked)(maxlen=10, expires=3600))
    ids = [f"task-{number}" for number in range(30)]
    for start in range(0, len(ids), per_call):
        site.app.control.revoke(ids[start : start + per_call])
    revocations.Reader(site.jobs).refresh(0, force=True)
    assert set(state.revoked) == set(ids)


@pytest.mark.process
def test_revoked_tasks_use_no_turn_of_the_rate_limit(site):
    # A worker reads the revocations before its first task.
    site.task("add").delay(1, 2)
    site.app.control.revoke([site.task("hourly").delay().id for _ in range(5)])
    wanted = site.task("hourly").delay()
    site.burst()
    assert wanted.state == "SUCCESS"


@pytest.mark.parametrize("serializer", ["json", pytest.param("pickle", marks=pytest.mark.slow)])
def test_cancelling_a_waiting_task_ends_its_chord(site, serializer):
    members = [site.task("add").s(number, 1).set(serializer=serializer, countdown=number * 3600) for number in range(2)]
    cancelled, plain = members[1].freeze(), site.task("add").delay(1, 2)
    result = chord(members, site.task("total").s()).delay()
    assert site.jobs.cancel([cancelled.id, plain.id]) == ["marked", "cancelled"]
    site.burst()
    assert (cancelled.state, result.state) == ("REVOKED", "FAILURE")
