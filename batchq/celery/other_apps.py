"""Names the other Celery apps in the process whose tasks would not reach the pool."""

from celery import Celery
from celery._state import _get_active_apps

from batchq.celery.lists import connection_to, lists_url
from batchq.celery.messages import queue_name
from batchq.celery.settings import FORWARD_OPTION, broker_urls, is_in_memory
from batchq.celery.transport import Transport


def other_app_warnings(celery: Celery, queues: tuple[str, ...]) -> list[str]:
    """Return a sentence for each such app. `queues` are those that the pool serves by default."""
    bypassing = (app for app in list(_get_active_apps()) if _is_bypassing(app, celery, queues))
    names = (app.main or "without a name" for app in bypassing)
    return [
        f"The Celery app {name} does not use the batchq transport, so the pool does not run the tasks that it sends. "
        f'Set its broker_transport too, or turn on "{FORWARD_OPTION}" if it has the same Redis broker and queues.'
        for name in sorted(names)
    ]


def _is_bypassing(other: Celery, celery: Celery, queues: tuple[str, ...]) -> bool:
    try:
        # Celery creates this app if something asks for the current one too early.
        if other is celery or (other.main == "default" and not other.conf.changes.get("broker_url")):
            return False
        connection = other.connection_for_write()
        if other.conf.task_always_eager or is_in_memory(connection) or connection.transport_cls == "memory":
            return False
        return not (issubclass(connection.get_transport_cls(), Transport) or _is_forwarded(other, celery, queues))
    except Exception:  # noqa: BLE001 - its settings may not load, or its transport may not be installed
        return True


def _is_forwarded(other: Celery, celery: Celery, queues: tuple[str, ...]) -> bool:
    if not celery.conf.broker_transport_options.get(FORWARD_OPTION) or not broker_urls(other):
        return False
    return _location(other) == _location(celery) and set(map(queue_name, other.amqp.queues)) <= set(queues)


def _location(celery: Celery) -> object:
    """Return what decides where the app's messages are stored."""
    if (url := lists_url(celery)) is None:
        return None
    connection = connection_to(celery, url)
    options = [connection.transport_options.get(name) for name in ("global_keyprefix", "sep", "priority_steps")]
    database = str(connection.virtual_host or "").strip("/") or "0"
    return (
        connection.hostname,
        connection.port or 6379,
        database,
        connection.transport_options.get("master_name"),
        options,
    )
