"""A job that is enqueued in a Django transaction is stored at once, and starts after the commit."""

from textwrap import dedent

import pytest

from tests.support.dependencies import require
from tests.support.program import Program

require("django")
pytestmark = pytest.mark.process

SHOP = """
import os
import django
from django.conf import settings

database = {"ENGINE": "django.db.backends.sqlite3", "OPTIONS": {"transaction_mode": "DEFERRED"}}
settings.configure(
    INSTALLED_APPS=["batchq.django"],
    DATABASES={alias: database | {"NAME": f"{alias}.db"} for alias in ("default", "other")},
    BATCHQ={"MAX_PENDING": os.environ["LIMIT"]} if "LIMIT" in os.environ else {},
)
django.setup()
from contextlib import suppress
from django.db import connection
from django.db.transaction import atomic, on_commit
from batchq.client import holds
from batchq.django import app

# The tests decide when time passes.
holds.HOLD_S = 3600

@app.job(result=True)
def mail(text=""):
    return text

@app.job(result=True)
def parent():
    with atomic():
        child = mail.enqueue()
        return [child.id, child.status().value]

def states(*refs):
    return {ref.status().value for ref in refs}

HELD, FREE = {"delayed"}, {"pending"}
"""

PROGRAMS = {
    "commit": """
        with atomic():
            refs = [mail.enqueue(0), app.enqueue("mail", [1]), mail.enqueue_in(0, 2)]
            refs.append(mail.options(queue="other").enqueue())
            assert states(*refs) == HELD
            assert len(connection.run_on_commit) == 1
        assert states(*refs) == FREE
        assert [job.id for job in app.jobs(queue="default", state="pending")] == [ref.id for ref in refs[:3]]
        assert states(mail.enqueue()) == FREE
    """,
    "many": """
        def counts():
            found = app.stats()["queues"]["default"]["counts"]
            return found["delayed"], found["pending"]
        with atomic():
            assert mail.enqueue_many([(n % 1500,) for n in range(2000)], job_id=lambda item: item[0]).created == 1500
            mail.enqueue()
            assert counts() == (1501, 0)
        assert counts() == (0, 1501)
    """,
    "rollback": """
        with suppress(KeyError), atomic():
            first = mail.enqueue()
            raise KeyError
        with atomic():
            second = mail.enqueue()
        assert (states(first), states(second)) == (HELD, FREE)
    """,
    "savepoints": """
        with atomic():
            with atomic():
                kept = mail.enqueue()
            with suppress(KeyError), atomic():
                mail.enqueue()
                raise KeyError
            later = mail.enqueue()
            assert states(kept, later) == HELD
        assert states(kept, later) == FREE
        with atomic():
            with suppress(KeyError), atomic():
                mail.enqueue()
                raise KeyError
            later = mail.enqueue()
        assert states(later) == FREE
    """,
    "two databases": """
        with atomic():
            outer = mail.enqueue()
            with atomic("other"):
                inner = mail.enqueue()
            last = mail.enqueue()
            assert states(outer, inner, last) == HELD
        assert states(outer, inner, last) == FREE
        with atomic("other"):
            ref = mail.enqueue()
            assert states(ref) == HELD
        assert states(ref) == FREE
    """,
    "callback that raises": """
        try:
            with atomic():
                on_commit(lambda: 1 / 0)
                first = mail.enqueue()
        except ZeroDivisionError:
            with atomic():
                second = mail.enqueue()
        assert (states(first), states(second)) == (HELD, FREE)
    """,
    "unique": """
        later = mail.options(unique="later").enqueue_in("1h")
        with atomic():
            first, again = (mail.options(unique="now").enqueue() for _ in range(2))
            assert (first.created, again.created, again.id, states(first)) == (True, False, first.id, HELD)
            assert mail.options(unique="later").enqueue().id == later.id
        assert (states(first), states(later)) == (FREE, HELD)
    """,
    "own time, expiry or sequence": """
        with atomic():
            timed = mail.enqueue_in("1h"), mail.options(unique="a", debounce="1h").enqueue()
            assert states(mail.options(expires="1h").enqueue(), mail.options(sequence="a").enqueue()) == FREE
        assert states(*timed) == HELD
    """,
    "webhook": """
        from batchq import webhooks
        deliver = webhooks.register(app, secrets=["whsec_" + "QUJD" * 8])
        with atomic():
            ref = deliver.enqueue("http://127.0.0.1/hook", {"order": 7})
            assert states(ref) == HELD
        assert states(ref) == FREE
    """,
    "async": """
        import asyncio
        from asgiref.sync import async_to_sync
        async def view():
            [job_id] = (await mail.aenqueue_many([()], ids=True)).ids
            return {app.get(one).state.value for one in (job_id, (await mail.aenqueue()).id)}
        with atomic():
            assert async_to_sync(view)() == HELD
        assert {job.state.value for job in app.jobs()} == FREE
        assert async_to_sync(view)() == asyncio.run(view()) == FREE
    """,
    "async view with a slow query": """
        import asyncio, threading
        from asgiref.sync import async_to_sync, sync_to_async
        async def view():
            enqueued = threading.Event()
            query = asyncio.create_task(sync_to_async(enqueued.wait)(20))
            await asyncio.sleep(0)
            await mail.aenqueue()
            await mail.aenqueue_many([()])
            enqueued.set()
            return await query
        connection.ensure_connection()
        assert async_to_sync(view)()
    """,
    "waits": """
        earlier = mail.enqueue()
        with atomic():
            refs = mail.enqueue(), mail.enqueue()
            for awaited, expected in ((earlier, HELD), (refs[0], FREE)):
                with suppress(TimeoutError):
                    awaited.result(timeout=0.01)
                assert states(*refs) == expected
            with app.batch() as batch:
                member = mail.enqueue()
            assert states(member) == HELD
            with suppress(TimeoutError):
                batch.wait(timeout=0.01)
            assert states(member) == FREE
            last = mail.enqueue()
        assert states(last) == FREE
    """,
    "late commit": """
        import logging.handlers
        logging.getLogger("batchq").addHandler(log := logging.handlers.BufferingHandler(9))
        with atomic():
            # By now, this one could be waiting for a retry.
            old = mail.enqueue()
            holds.monotonic = lambda now=holds.monotonic: now() + holds.HOLD_S
            new = mail.enqueue()
        assert (states(old), states(new)) == (HELD, FREE)
        assert [(one.batchq["event"], one.batchq["count"]) for one in log.buffer] == [("commit_late", 1)]
    """,
    "outage at the commit": """
        from batchq import StoreUnavailable
        def expedite(*args, **kwargs):
            raise StoreUnavailable("down")
        done = []
        with atomic():
            ref = mail.enqueue()
            type(app.store).expedite = expedite
            on_commit(lambda: done.append(True))
        assert (states(ref), done) == (HELD, [True])
    """,
}


def run(folder, source, **variables):
    program = Program(folder, {"shop.py": SHOP}, **variables)
    program.run("-c", f"from shop import *\n{dedent(source)}")
    return program


@pytest.mark.parametrize("name", PROGRAMS)
def test_job_is_held_until_the_commit(tmp_path, name):
    run(tmp_path, PROGRAMS[name])


@pytest.mark.parametrize("name", ["commit", "many", "unique"])
def test_job_is_held_on_redis(tmp_path, redis_rig, name):
    run(tmp_path, PROGRAMS[name], BATCHQ_URL=redis_rig.url, BATCHQ_PREFIX=redis_rig.prefix)


def test_max_pending_still_counts_the_jobs_of_a_transaction(tmp_path):
    run(tmp_path, "with atomic(): assert states(mail.enqueue()) == FREE", LIMIT="5")


def test_job_that_a_job_enqueues_waits_for_that_jobs_commit(tmp_path):
    program = run(tmp_path, "parent.options(job_id='parent').enqueue()")
    program.burst(app="shop:app")
    run(
        tmp_path,
        "child, state = app.get('parent').result; assert (state, app.get(child).state) == ('delayed', 'completed')",
    )
