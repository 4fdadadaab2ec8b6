"""The dashboard's cache of query results."""

from batchq.dashboard import cache
from batchq.dashboard.context import Context
from batchq.errors import StoreUnavailable


def test_slow_query_is_cached_in_proportion_to_its_duration(monkeypatch):
    now = [1000.0]
    monkeypatch.setattr(cache, "monotonic", lambda: now[0])

    def query():
        now[0] += 1
        return now[0]

    results = cache.Cache()
    assert results.get("key", query, 120) == (1001, 0)
    now[0] += 99
    assert results.get("key", query, 120) == (1001, 99)
    assert results.get("key", query, 0) == (1101, 0)
    now[0] += 100
    assert results.get("key", query, 120) == (1202, 0)


def test_result_from_before_an_outage_is_not_reused(app, jobs, client, monkeypatch):
    def dead_jobs():
        return client.get("/failures.json", headers={"X-Batchq-Poll": "1"}).json()["rows"]

    def fail(_):
        raise StoreUnavailable("down")

    monkeypatch.setattr(cache, "MIN_AGE_S", 100)
    app.die.enqueue("x")
    assert dead_jobs() == []
    with monkeypatch.context() as outage:
        outage.setattr(Context, "now_ms", property(fail))
        assert client.get("/failures").status_code == 503
    jobs.run_pending()
    assert len(dead_jobs()) == 1
