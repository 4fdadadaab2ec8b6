"""Keeps multiprocessing's queues and Manager proxies working in children that multiprocessing has not started.

`Queue.put` appends to a buffer, which a feeder thread writes to the queue's pipe under a lock that all processes share.
If the parent has started that thread, a child has none, and never starts one. Resetting the queue, as multiprocessing
does, would be unsafe: a pool kills workers routinely, and one that dies with the lock blocks the program forever. So a
thread of ours sends the child's buffer to the program, whose own feeder writes it to the queue.

This relies on private attributes. Objects that lack them are left as they are.
"""

from __future__ import annotations

import atexit
import os
import pickle
import signal
import sys
import threading
import weakref
from collections.abc import Callable, Sized
from typing import Any, NamedTuple

from batchq import log
from batchq.core.clock import monotonic
from batchq.system.message_pipe import MessagePipe
from batchq.system.pipes import wait_for

#: An exiting program abandons a queue from which nothing is read for this long.
UNREAD_S = 3.0

#: These hold a process's connections, such as those of proxies, and their thread locks. The other resets would do harm:
#: a proxy could no longer return further proxies, and a worker would wait for an RLock that the program holds.
_CLASSES_TO_RESET = ("ForkAwareLocal", "ForkAwareThreadLock", "_ResourceSharer")
_QUEUE_ATTRIBUTES = ("_buffer", "_closed", "_notempty", "_on_queue_feeder_error", "_sem", "_start_thread", "_thread")
#: At exit, this comes after multiprocessing has closed the queues and waited for the program's child processes.
_EXIT_PRIORITY = -5
_END = object()


class _Pickled(NamedTuple):
    """Becomes the original object when the queue's reader unpickles it."""

    data: bytes

    def __reduce__(self) -> tuple[Any, ...]:
        return pickle.loads, (self.data,)


class _Relay:
    """Carries the messages of a program's workers to its queues."""

    def __init__(self) -> None:
        #: By their numbers in multiprocessing's registry.
        self.queues: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self.is_in_child = False
        self._pipe = MessagePipe()
        self._receiving = threading.Lock()
        self._queues_with_exit_limit: weakref.WeakSet[Any] = weakref.WeakSet()
        self._senders: dict[int, threading.Thread] = {}

    # -- in the program

    def serve(self) -> None:
        while True:
            wait_for(self._pipe.read_fd, seconds=3600)
            self.receive()

    def receive(self) -> None:
        with self._receiving:
            for number, data in self._pipe.receive():
                queue = self.queues.get(number)
                if queue is not None and not queue._closed:
                    # The worker's `put` has already counted the message for `maxsize` and `task_done`.
                    _append(queue, _Pickled(data))
                    self._limit_wait_at_exit(queue)

    def _limit_wait_at_exit(self, queue: Any) -> None:
        """Workers' messages that nobody reads must not keep the program from exiting."""
        from multiprocessing.util import Finalize

        if queue not in self._queues_with_exit_limit:
            self._queues_with_exit_limit.add(queue)
            queue.cancel_join_thread()
            arguments = weakref.ref(queue._thread), queue._buffer
            Finalize(queue._thread, _wait_while_read, arguments, exitpriority=_EXIT_PRIORITY)

    # -- in a child

    def start_senders(self) -> None:
        if not self.is_in_child:
            os.close(self._pipe.read_fd)
        self.is_in_child, self._senders = True, {}
        for number, queue in self.queues.items():
            queue._notempty._at_fork_reinit()
            if queue._thread is not None and not queue._closed:
                # The parent sends these messages itself.
                queue._buffer.clear()
                self._senders[number] = _start_thread(self._send_buffer, number, queue)

    def _send_buffer(self, number: int, queue: Any) -> None:
        from multiprocessing.reduction import ForkingPickler

        while (message := _take(queue)) is not _END:
            try:
                self._pipe.send(number, bytes(ForkingPickler.dumps(message)))
            except BrokenPipeError:
                _warn_of_loss("The process that created a multiprocessing queue has been reloaded or has ended.")
                return
            except Exception as error:  # noqa: BLE001 - handled as by the queue's own feeder
                queue._sem.release()
                queue._on_queue_feeder_error(error, message)

    def finish_sending(self, seconds: float) -> bool:
        deadline, threads = monotonic() + seconds, []
        for number, queue in self.queues.items():
            if number in self._senders:
                _append(queue, _END)
                threads.append(self._senders[number])
            elif queue._thread is not None:
                # The queue was unused at the fork, so it has started a feeder in this child.
                queue.close()
                threads.append(queue._thread)
        for thread in threads:
            thread.join(deadline - monotonic())
        return not any(thread.is_alive() for thread in threads)


#: By pid, because only batchq's own children use their parent's relay.
_relays: dict[int, _Relay] = {}


def before_fork() -> None:
    """Prepare to receive the child's messages. A program without queues gets no thread and no pipe."""
    queues = {number: value for number, _, value in _registered() if _is_queue(value)}
    if not queues:
        return
    if (relay := _relays.get(os.getpid())) is None:
        relay = _relays.setdefault(os.getpid(), _Relay())
        _start_thread(relay.serve)
        atexit.register(receive_messages)
    if not relay.is_in_child:
        relay.queues.update(queues)


def after_fork(parent_pid: int) -> None:
    """Call in the child."""
    for _, reset, value in _registered():
        if type(value).__name__ in _CLASSES_TO_RESET:
            reset(value)
    if relay := _relays.pop(parent_pid, None):
        _relays[os.getpid()] = relay
        relay.start_senders()


def receive_messages() -> None:
    """Call when a pool has stopped, so that its messages come before any that the program puts next."""
    relay = _relays.get(os.getpid())
    if relay is not None and not relay.is_in_child:
        relay.receive()


def flush(seconds: float) -> bool:
    """Send what an exiting child has put on inherited queues. Returns whether that finished in time."""
    relay = _relays.get(os.getpid())
    return relay is None or not relay.is_in_child or relay.finish_sending(seconds)


def _registered() -> list[tuple[int, Callable[[Any], None], Any]]:
    """Return the objects that multiprocessing resets in its own children, each after its number and its function."""
    try:
        references = sys.modules["multiprocessing.util"]._afterfork_registry.valuerefs()
        return [(reference.key[0], reference.key[2], reference()) for reference in references]
    except (LookupError, AttributeError, TypeError):
        return []


def _is_queue(value: object) -> bool:
    queue_class = getattr(sys.modules.get("multiprocessing.queues"), "Queue", ())
    if not isinstance(value, queue_class) or not hasattr(threading.Condition, "_at_fork_reinit"):
        return False
    return all(hasattr(value, name) for name in _QUEUE_ATTRIBUTES)


def _append(queue: Any, message: object) -> None:
    with queue._notempty:
        if queue._thread is None:
            queue._start_thread()
        queue._buffer.append(message)
        queue._notempty.notify()


def _take(queue: Any) -> object:
    with queue._notempty:
        queue._notempty.wait_for(lambda: queue._buffer)
        return queue._buffer.popleft()


def _wait_while_read(feeder: weakref.ref[threading.Thread], buffer: Sized) -> None:
    thread, unsent = feeder(), sys.maxsize
    while thread is not None and thread.is_alive():
        if len(buffer) >= unsent:
            _warn_of_loss("The program is exiting, and nothing reads one of its multiprocessing queues.")
            return
        unsent = len(buffer)
        thread.join(UNREAD_S)


def _warn_of_loss(cause: str) -> None:
    log.event("warning", "fork_unsafe", pid=os.getpid(), why=f"{cause} This process's remaining messages are lost.")


def _start_thread(target: Callable[..., None], *args: object) -> threading.Thread:
    """The thread inherits a mask that leaves all signals to the other threads."""
    thread = threading.Thread(target=target, args=args, name="batchq-queue-relay", daemon=True)
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        thread.start()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    return thread
