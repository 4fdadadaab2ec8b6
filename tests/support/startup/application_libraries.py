"""Sets up and uses Django, SQLAlchemy and OpenTelemetry, as an application does before it calls batchq.

`sitecustomize` imports this module if `BATCHQ__TEST_APPLICATION` names a folder for the databases.
"""

import os

import django
from django.conf import settings
from django.db import connection
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

FOLDER = os.environ["BATCHQ__TEST_APPLICATION"]

provider = TracerProvider()
provider.add_span_processor(BatchSpanProcessor(InMemorySpanExporter()))
trace.set_tracer_provider(provider)
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{FOLDER}/django.db"}})
django.setup()
engine = create_engine(f"sqlite:///{FOLDER}/sqlalchemy.db")

with trace.get_tracer("shop").start_as_current_span("start"), Session(engine) as session:
    connection.cursor().execute("SELECT 1")
    session.execute(text("SELECT 1"))
