"""The configuration that Django loads for "batchq.django" in INSTALLED_APPS."""

from django.apps import AppConfig
from django.core import checks

from batchq.django import app, follow_test_runner, real_url
from batchq.errors import ConfigError
from batchq.features.outbox import tables_of
from batchq.integrations.django import SHARED_CACHE, shared_caches, watch_connections


class BatchqConfig(AppConfig):
    name = "batchq.django"
    label = "batchq"

    def ready(self) -> None:
        """Report an invalid BATCHQ setting at startup."""
        app.producer.read_code()
        tables_of(app.producer)
        checks.register(_check_caches)
        watch_connections()


def _check_caches(**kwargs: object) -> list[checks.Error]:
    follow_test_runner()
    try:
        # Tests use the real cache, so their `cache.clear()` would delete the real jobs too.
        url = real_url()
    except ConfigError:
        return []  # The app reports this when it is used, and it need not stop other commands.
    hint = f'If nothing ever clears this cache, add "{SHARED_CACHE}" to SILENCED_SYSTEM_CHECKS.'
    return [checks.Error(mistake.why, hint, id=SHARED_CACHE) for mistake in shared_caches(url)]
