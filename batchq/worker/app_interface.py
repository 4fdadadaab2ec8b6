"""The parts of an App that pools use. They cannot import `App`, because `App.pool` imports them."""

from collections.abc import Callable
from typing import Protocol

from batchq.client.producer import Producer
from batchq.core.handlers.registry import Registry
from batchq.core.settings.config import Settings
from batchq.job import Job


class Runnable(Protocol):
    """The handlers, hooks and settings that are needed to run jobs."""

    registry: Registry
    worker_start_hooks: list[Callable[[], object]]
    worker_stop_hooks: list[Callable[[], object]]
    dead_hooks: list[Callable[[Job], object]]

    @property
    def settings(self) -> Settings: ...


class PoolApp(Runnable, Protocol):
    name: str
    producer: Producer

    def close(self) -> None: ...
