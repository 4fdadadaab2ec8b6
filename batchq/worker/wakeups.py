"""How a master wakes a worker without a signal, which a handler might catch or pass on to a subprocess.

The master writes to the pipe that also carries its requests for stacks, and the thread that reads it calls `deliver`.
"""

from collections.abc import Callable

#: The byte that asks a worker to read its scoreboard slot.
REQUEST = b"!"

_listeners: list[Callable[[], None]] = []


def listen(callback: Callable[[], None]) -> None:
    _listeners.append(callback)


def deliver() -> None:
    for callback in _listeners:
        callback()
