"""The configuration that Django loads for "batchq.django" in INSTALLED_APPS."""

from django.apps import AppConfig


class BatchqConfig(AppConfig):
    name = "batchq.django"
    label = "batchq"
