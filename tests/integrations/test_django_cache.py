"""Jobs that use Django's Redis cache."""

import pytest

from batchq.integrations.django_cache import aliases_in_database
from tests.support.pool_commands import call

APP = """
import django
from django.conf import settings
from django.core.cache import cache

settings.configure(CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": %r}})
django.setup()
import django.db

@app.job(result=True)
def connection_id():
    return cache._cache.get_client().client_id()
"""


@pytest.mark.parametrize(
    ("flags", "threads"), [((), 1), pytest.param(("-c", "2", "--threads"), 2, marks=pytest.mark.slow)]
)
def test_jobs_of_a_thread_share_one_connection(redis_rig, flags, threads):
    redis_rig.app(APP % (redis_rig.url.removesuffix("/0") + "/1"))
    jobs = redis_rig.enqueue_many("connection_id", [()] * 20)
    pool = redis_rig.run_burst(*flags)
    connections = {redis_rig.job(job).result for job in jobs}
    assert all(connections)
    assert len(connections) <= threads
    assert "cache.clear()" not in pool.log()


def test_pool_and_doctor_warn_of_a_cache_in_the_database_of_the_jobs(redis_rig):
    redis_rig.app(APP % redis_rig.url)
    warning = "cache.clear() deletes all jobs"
    assert warning in redis_rig.run_burst("--url", redis_rig.url, BATCHQ_URL="spool:unused").log()
    # The variable gives the command its own interpreter, in which Django is not configured yet.
    doctor = call(redis_rig, "doctor", "app:app", PYTHONUNBUFFERED="1")
    assert warning in " ".join(doctor.out.split())


@pytest.mark.parametrize(
    ("url", "location", "is_shared"),
    [
        ("redis://localhost", "redis://:secret@127.0.0.1:6379/0", True),
        ("redis://localhost/2", "redis://localhost?db=2", True),
        ("redis://localhost/0", ["redis://localhost", "redis://localhost:6380"], True),
        ("redis://localhost/0", "redis://localhost,redis://localhost:6380", True),
        ("unix:///run/redis.sock", "unix:///run/redis.sock?db=0", True),
        ("redis://localhost/0", "redis://localhost/1", False),
        ("redis://localhost/0", "redis://localhost:6380/0", False),
        ("redis://localhost/0", "redis://localhost:port", False),
        ("redis://localhost/0", None, False),
        ("spool:jobs", "cache_table", False),
    ],
)
def test_spellings_of_one_database_are_recognized(url, location, is_shared):
    assert any(aliases_in_database({"default": {"LOCATION": location}}, url)) == is_shared


@pytest.mark.parametrize(
    ("location", "database"),
    [("redis://localhost", 10), ("redis://localhost/", 10), ("redis://localhost/0", 0), ("redis://localhost?db=0", 0)],
)
def test_db_option_applies_if_the_location_names_no_database(location, database):
    caches = {"default": {"LOCATION": location, "OPTIONS": {"db": "10"}}}
    assert [n for n in (0, 10) if any(aliases_in_database(caches, f"redis://localhost/{n}"))] == [database]
