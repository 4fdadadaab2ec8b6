"""The dashboard's cache of query results."""

from batchq.dashboard import cache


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
