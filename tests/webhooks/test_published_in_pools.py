"""`publish` in real transactions on PostgreSQL, and what a real pool tells Sentry about its deliveries."""

import json

import pytest

from tests.support.dependencies import require
from tests.support.program import Program
from tests.webhooks.deliveries import SECRET
from tests.webhooks.deliveries import receiver as receiver

pytestmark = pytest.mark.process

#: Each program creates its endpoint in the transaction, so a delivery that started early would die.
DJANGO = """
import os
import django
from django.conf import settings

database = {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["NAME"]}
settings.configure(DATABASES={"default": database}, INSTALLED_APPS=["django.contrib.sites", "batchq.django"])
django.setup()
from asgiref.sync import async_to_sync
from django.contrib.sites.models import Site
from django.core.management import call_command
from django.db import transaction
from batchq import App, webhooks

def look_up(customer, endpoint_id):
    row = Site.objects.filter(name=customer, id=endpoint_id).first()
    return row and webhooks.Endpoint(row.domain, os.environ["SECRET"])

app = App()
deliver = webhooks.register(app, endpoints=look_up, allow="127.0.0.1/32")

if __name__ == "__main__":
    call_command("migrate", verbosity=0)
    for number, (event, publish) in enumerate(
        [("undone", deliver.publish), ("sync", deliver.publish), ("async", async_to_sync(deliver.apublish))]
    ):
        with transaction.atomic():
            row = Site.objects.create(id=10 + number, name="acme", domain=f"{os.environ['URL']}/{event}")
            publish("acme", {row.id: row.domain}, {}, event_id=event)
            assert app.get(f"{event}:acme:{row.id}") is None
            transaction.set_rollback(event == "undone")
"""
SQLALCHEMY = """
import asyncio, os
from sqlalchemy import create_engine, orm, text
from sqlalchemy.ext import asyncio as aio
from batchq import App, webhooks

engine = create_engine(os.environ["DATABASE"])
INSERT = text("insert into endpoints values ('acme', :id, :url)")

def look_up(customer, endpoint_id):
    query = text("select url from endpoints where customer = :customer and id = :id")
    with orm.Session(engine) as session:
        url = session.scalar(query, {"customer": customer, "id": endpoint_id})
    return url and webhooks.Endpoint(url, os.environ["SECRET"])

app = App()
deliver = webhooks.register(app, endpoints=look_up, allow="127.0.0.1/32")
url = os.environ["URL"]

async def publish_in_scoped_session():
    async_engine = aio.create_async_engine(os.environ["DATABASE"])
    session = aio.async_scoped_session(aio.async_sessionmaker(async_engine), asyncio.current_task)
    await session.execute(INSERT, {"id": 12, "url": f"{url}/async"})
    await deliver.apublish("acme", {12: url}, {}, event_id="async", session=session)
    assert await app.aget("async:acme:12") is None
    await session.commit()
    await session.remove()
    await async_engine.dispose()

if __name__ == "__main__":
    with orm.Session(engine) as session:
        session.execute(text("create table endpoints (customer text, id int, url text)"))
        session.commit()
        session.execute(INSERT, {"id": 10, "url": f"{url}/undone"})
        deliver.publish("acme", {10: url}, {}, event_id="undone", session=session)
        session.rollback()
        # Without a session, the job waits for the caller's changes.
        session.execute(INSERT, {"id": 11, "url": f"{url}/sync"})
        deliver.publish("acme", {11: url}, {}, event_id="sync")
        assert not list(app.jobs())
        session.commit()
    asyncio.run(publish_in_scoped_session())
"""
SENTRY = """
import os, sentry_sdk
from batchq import App, webhooks
from notes import note

class Transport(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        note(envelope.serialize().decode())

sentry_sdk.init("http://key@127.0.0.1:1/1", transport=Transport, attach_stacktrace=True, traces_sample_rate=1.0)

def look_up(customer, endpoint_id):
    url = f"{os.environ['URL']}/status/{endpoint_id}?t={os.environ['TOKEN']}"
    return webhooks.Endpoint(url, os.environ["SECRET"], {"X-Hook": os.environ["TOKEN"], "X-Echo": "0"})

def fail(customer, endpoint_id, reason):
    raise OSError("cannot disable")

def sign(content, secrets, event_id):
    return {"X-Signature": digest(secrets[0], content)}

def digest(key, content):
    raise ValueError("cannot sign")

app = App()
own = webhooks.register(app, name="own", endpoints=look_up, sign=sign, max_attempts=1)
deliver = webhooks.register(app, endpoints=look_up, on_down=fail, allow="127.0.0.1/32", max_attempts=1)

if __name__ == "__main__":
    deliver.publish("acme", dict.fromkeys((410, 503), os.environ["URL"]), {}, event_id="evt")
    own.publish("acme", {200: os.environ["URL"]}, {}, event_id="own")
"""


@pytest.mark.slow_variants("sqlalchemy")
@pytest.mark.parametrize(
    ("library", "source"), [("django", DJANGO), ("sqlalchemy", SQLALCHEMY)], ids=["django", "sqlalchemy"]
)
def test_only_committed_events_are_delivered(postgres, receiver, tmp_path, library, source):
    require(library)
    env = postgres.env | {"NAME": postgres.name, "DATABASE": postgres.url, "URL": receiver.url, "SECRET": SECRET}
    program = Program(tmp_path, {"tasks.py": source}, **env)
    program.run("tasks.py")
    assert " died " not in program.burst().stderr
    delivered = {got.headers["webhook-id"]: got.path for got in receiver.got}
    assert delivered == {"sync:acme:11": "/sync", "async:acme:12": "/async"}


def test_sentry_and_the_log_get_no_looked_up_value(receiver, tmp_path):
    require("sentry_sdk")
    program = Program(tmp_path, {"tasks.py": SENTRY}, URL=receiver.url, SECRET=SECRET, TOKEN="tulip7")
    program.run("tasks.py")
    console = program.burst().stderr
    for text in (console, json.dumps(program.notes())):
        assert "503 Service Unavailable" in text
        assert "cannot sign" in text
        assert not [value for value in ("tulip7", "/status/503", SECRET[6:]) if value in text]
    assert "cannot disable" in console
