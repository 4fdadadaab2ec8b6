"""The event loop of `batchq top`. It draws on the alternate screen, and restores the terminal on exit."""

import contextlib
import os
import select
import sys
import termios
import tty
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from rich.console import Console, Group
from rich.live import Live

from batchq.admin.failures import DeadJobs
from batchq.admin.snapshot import Poller
from batchq.app import App
from batchq.cli.top.draw import View, screen, selected_group
from batchq.client import orphans
from batchq.client.changes import Action
from batchq.core.storage.store import Store
from batchq.core.util.clock import SYSTEM
from batchq.features.outbox.queries import BRIEF_TIMEOUT_S, read_outboxes

#: The longest time between redraws, which keeps timers current, and the polling interval for keys and resizes.
DRAW_S, TICK_S = 1.0, 0.1

#: Key names by the escape sequences that terminals send.
_ESCAPES = {b"\x1b[A": "up", b"\x1bOA": "up", b"\x1b[B": "down", b"\x1bOB": "down", b"\x1b": "esc"}
_NAMES = {"k": "up", "j": "down", "\r": "enter", "\n": "enter", "\x7f": "esc"}


def run(app: App, *, every_s: float, local: Callable[[], dict[str, Any] | None]) -> None:
    """Run until the user quits. `local` returns the status of this host's master while the store is unavailable."""
    outboxes = partial(read_outboxes, app.producer, BRIEF_TIMEOUT_S)
    poller = Poller(app.store, app.settings.store_url, every_s, local, settings=app.settings, read_outboxes=outboxes)
    poller.start()
    console = Console(highlight=False, markup=False, emoji=False)
    view = View(blocks=console.encoding.lower().startswith("utf"))
    try:
        with _keys() as fd, Live(console=console, screen=True, auto_refresh=False) as live:
            _loop(poller, view, console, live, fd)
    finally:
        poller.stop()


def _loop(poller: Poller, view: View, console: Console, live: Live, fd: int) -> None:
    drawn: tuple[Any, ...] = ()
    draw_at = 0.0
    while True:
        now = SYSTEM.monotonic()
        size = console.size
        fresh = (poller.snapshot.revision, size, view.page, view.place, view.top, view.question)
        if fresh != drawn or now >= draw_at:
            live.update(Group(*screen(poller.snapshot, view, size.width, size.height, now)), refresh=True)
            drawn, draw_at = (*fresh[:3], view.place, view.top, view.question), now + DRAW_S
        for key in _pressed(fd):
            if key == "q" or not act(key, view, poller):
                return


def act(key: str, view: View, poller: Poller) -> bool:
    """Handle a key press on the current page. Return False to quit."""
    if view.question:
        if key == "y":
            view.answer(poller)
        view.question = ""
        return True
    match key, view.page:
        case (("up" | "down"), "error"):
            view.top += 1 if key == "down" else -1
        case (("up" | "down"), _):
            view.place, view.chosen = max(0, view.place + (1 if key == "down" else -1)), ""
        case "p", "main":
            _toggle(view, poller)
        case "d", "main":
            _open_dead(view, poller)
        case "enter", "dead" if selected_group(view) is not None:
            view.page, view.top = "error", 0
        case (("r" | "x"), ("dead" | "error")):
            _ask_for_group(key, view)
        case "esc", "error":
            view.page = "dead"
        case "esc", "dead":
            view.page, view.chosen, view.dead = "main", view.queue, None
            poller.reading = None
    return True


def _toggle(view: View, poller: Poller) -> None:
    """Pause or resume the selected queue."""
    name = _selected_queue(view, list(poller.snapshot.queues))
    if not name:
        return

    def action(store: Store) -> str:
        # Use the current state, because the screen may be out of date.
        paused = store.stats(name).paused
        (store.resume if paused else store.pause)(name)
        if (shown := poller.snapshot.queues.get(name)) is not None:
            shown.update(store.stats(name), SYSTEM.monotonic())
        return f"{name} {'resumed' if paused else 'paused'}"

    poller.submit(action)


def _selected_queue(view: View, names: list[str]) -> str:
    """Return the queue that was drawn as selected, or "" if there is none."""
    if view.chosen in names:
        return view.chosen
    return names[min(view.place, len(names) - 1)] if names else ""


def _open_dead(view: View, poller: Poller) -> None:
    """List the dead jobs of the selected queue, or of all queues if it has none."""
    names = list(poller.snapshot.queues)
    if not names:
        return
    view.queue = chosen = _selected_queue(view, names)
    dead = poller.snapshot.queues[chosen].stats.counts["dead"]
    view.dead, view.page = DeadJobs([chosen] if dead else names), "dead"
    view.place, view.chosen = 0, ""
    poller.reading = view.dead
    # Wake the poller now, instead of waiting for the next poll.
    poller.submit(lambda store: "")


def _ask_for_group(key: str, view: View) -> None:
    errors, dead = selected_group(view), view.dead
    if errors is None or dead is None:
        return
    verb = "Requeue" if key == "r" else "Delete"
    action: Action = "requeue" if key == "r" else "purge"
    count = errors.count
    view.question = f"{verb} {count:,} dead jobs of {errors.job} in {errors.queue}?"

    def change(store: Store) -> str:
        with orphans.collect_warnings() as warnings:
            changed = dead.change(action, store, errors, count)
        return ". ".join([f"{verb.lower()}d {changed} of {errors.job}", *warnings])

    def answer(poller: Poller) -> None:
        poller.submit(change)
        view.page = "dead"

    view.answer = answer


@contextlib.contextmanager
def _keys() -> Iterator[int]:
    """Put the terminal in cbreak mode (unbuffered, no echo), and restore it afterwards."""
    fd = sys.stdin.fileno()
    before = termios.tcgetattr(fd)
    try:
        tty.setcbreak(fd)
        yield fd
    finally:
        termios.tcsetattr(fd, termios.TCSADRAIN, before)


def _pressed(fd: int) -> list[str]:
    """Return the keys that were pressed, waiting up to one tick. A closed terminal counts as "q"."""
    ready, _, _ = select.select([fd], [], [], TICK_S)
    if not ready:
        return []
    got = os.read(fd, 256)
    return keys_of(got) if got else ["q"]


def keys_of(got: bytes) -> list[str]:
    """Convert terminal input to key names, skipping unknown escape sequences."""
    found: list[str] = []
    while got:
        escape = next((one for one in _ESCAPES if got.startswith(one)), None)
        if escape == b"\x1b" and len(got) > 1 and got[1:2] in b"[O":
            # Skip an unknown escape sequence, which ends with a letter or ~.
            end = next((at for at in range(2, len(got)) if 0x40 <= got[at] <= 0x7E), len(got) - 1)
            got = got[end + 1 :]
        elif escape is not None:
            found.append(_ESCAPES[escape])
            got = got[len(escape) :]
        else:
            key = chr(got[0])
            found.append(_NAMES.get(key, key.lower()))
            got = got[1:]
    return found
