"""Changing passwords, and how rejected credentials are reported."""

from contextlib import closing

import pytest
from redis.credentials import UsernamePasswordCredentialProvider

from batchq import App, ConfigError, StoreDenied, StoreUnavailable, log
from batchq.stores.redis.store import RedisStore
from batchq.stores.redis.transport.connect import Links, connector_for
from batchq.stores.redis.transport.replies import AttemptFailed
from tests.support.startup.sitecustomize import PATIENT_S
from tests.support.topology import Watched

provider = UsernamePasswordCredentialProvider("app", "first")


def password():
    return provider.password


def failing():
    raise RuntimeError("no token")


def set_password(server, value):
    server.client.execute_command("ACL", "SETUSER", "app", "on", "resetpass", f">{value}", "~*", "+@all")
    server.client.client_kill_filter(user="app")


def url_of(server, userinfo="app", query=""):
    return f"redis://{userinfo}@127.0.0.1:{server.port}/0?{query}"


@pytest.fixture
def server(serve):
    server = serve()
    set_password(server, "first")
    return server


@pytest.mark.parametrize("source", ["file", "password", "provider"])
def test_password_is_read_for_each_connection(server, source, tmp_path, monkeypatch):
    file = tmp_path / "password"
    file.write_text("first\n")
    query = f"password_file={file}" if source == "file" else f"credential_provider={__name__}:{source}"
    with closing(App(url_of(server, query=query), fallback=False)) as app:
        app.enqueue("work")
        set_password(server, "second")
        with pytest.raises(StoreDenied, match="WRONGPASS"):
            app.enqueue("work")
        file.write_text("second\n")
        monkeypatch.setattr(provider, "password", "second")
        app.enqueue("work")
        assert app.store.stats("default").counts["pending"] == 2


@pytest.mark.parametrize(
    ("query", "error", "message"),
    [
        ("password_file=/no/such", StoreUnavailable, "cannot read password_file /no/such"),
        (f"credential_provider={__name__}:failing", StoreUnavailable, "failed.*no token"),
        (f"credential_provider={__name__}:missing", ConfigError, "cannot import"),
        ("credential_provider=os:sep", ConfigError, "must be a function"),
        ("credential_provider=os:getpid", ConfigError, "must return a password"),
        ("password=a&password_file=b", ConfigError, "one source"),
    ],
)
def test_unusable_credential_source_is_named(redis_server, single_attempt, query, error, message):
    with pytest.raises(error, match=message):
        single_attempt(url_of(redis_server, query=query)).ping()


@pytest.mark.process
def test_wrong_sentinel_password_is_named(flavour, request):
    watched = Watched(flavour)
    request.addfinalizer(watched.stop)
    for sentinel in watched.sentinels:
        sentinel.client.execute_command("ACL", "SETUSER", "default", ">right")
    for query in ("", "?sentinel_password=wrong"):
        with pytest.raises(StoreDenied, match="sentinel_password"):
            RedisStore(watched.url + query).ping()
    with closing(RedisStore(f"{watched.url}?sentinel_password=right")) as store:
        assert store.now_ms() > 0


def test_blocking_wait_reports_a_wrong_password(server):
    with pytest.raises(StoreDenied):
        RedisStore(url_of(server, "app:wrong")).wake_waiter(["default"]).arm()


def test_denial_after_a_lost_reply_keeps_the_outcome_unknown(redis_server):
    """Otherwise the job would be spooled without its idempotency key."""

    def exchange(link, again):
        raise AttemptFailed("failed", sent=not again, denied=again)

    links = Links(connector_for(redis_server.url, socket_timeout_s=PATIENT_S), patience_s=None)
    links.give_up = lambda: True
    with pytest.raises(StoreDenied) as caught:
        links.run(exchange)
    assert caught.value.maybe


def test_denial_after_an_outage_is_logged(server, single_attempt, monkeypatch):
    events = []
    monkeypatch.setattr(log, "event", lambda level, name, **fields: events.append(name))
    with closing(single_attempt(url_of(server, "app:first"))) as store:
        server.kill()
        with pytest.raises(StoreUnavailable):
            store.ping()
        server.start()
        for _ in range(2):
            with pytest.raises(StoreDenied):
                store.ping()
        assert events == ["store_unavailable", "store_denied"]
        assert store.outage.count == 1


def test_pool_reports_a_changed_password_and_recovers(server, rig_on):
    rig = rig_on(server)
    pool = rig.start(n=1, BATCHQ_URL=url_of(server, "app:first"))
    set_password(server, "second")
    rig.until(lambda: len(pool.lines("store_denied")) >= 2, "the master and the worker log the denial")
    assert not pool.lines("store_unavailable")
    set_password(server, "first")
    rig.until_started(rig.enqueue("work"))
    assert not pool.lines("worker_died")


def test_wrong_password_is_reported_when_the_fallback_is_unusable(server, tmp_path):
    (tmp_path / "file").touch()
    app = App(url_of(server, "app:wrong"), spool=tmp_path / "file")
    with closing(app), pytest.raises(StoreDenied, match="fallback"):
        app.enqueue("work")
