"""The configuration that Django loads for "batchq.django" in INSTALLED_APPS."""

from django.apps import AppConfig

from batchq.django import app
from batchq.features.outbox import tables_of


class BatchqConfig(AppConfig):
    name = "batchq.django"
    label = "batchq"

    def ready(self) -> None:
        """Report an invalid BATCHQ setting at startup."""
        app.producer.read_code()
        tables_of(app.producer)
