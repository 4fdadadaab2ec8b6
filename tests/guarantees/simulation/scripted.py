"""A world that follows a script instead of a seed, to cause events that few seeds reach. Every part still checks it."""

import random

from tests.guarantees.simulation.calls import QUEUES, Behavior, Handler
from tests.guarantees.simulation.delivery import RESULT_S
from tests.guarantees.simulation.master import RETRY_MS, Master
from tests.guarantees.simulation.pool import Pool
from tests.guarantees.simulation.world import World


class FirstChoices(random.Random):
    """Draws the lowest number, and chooses the first item unless another is preferred."""

    def __init__(self, preferred):
        super().__init__()
        self._preferred = preferred

    def random(self):
        return 0.0

    def choice(self, items):
        return next((item for item in items if item in self._preferred), items[0])


class ScriptedWorld(World):
    """It starts with one queue, one handler and one worker. `handler` has further arguments of `app.job`."""

    def __init__(self, backend, folder, parts, script, events, *, handler=(), settings=(), preferred=()):
        self._script = script
        self._events = events
        self._handler_options = dict(handler)
        self._script_settings = dict(settings)
        super().__init__(backend, folder, 0, parts, FirstChoices(preferred))

    def chance(self, probability, event=None):
        """Nothing happens by chance, except each of the script's events at its first opportunity."""
        return event in self._events and not self.seen[event]

    def _draw_settings(self):
        return super()._draw_settings() | self._script_settings

    def _draw_handler(self, number):
        options = {"queue": QUEUES[0], "max_attempts": 3, "backoff": [1], "result": RESULT_S}
        return Handler(f"h{number}", options | self._handler_options)

    def _act(self, report_progress):
        # Many checks apply only to a store that has been healthy for some seconds.
        self.wait(10_000)
        self._script(self)

    def _sleep(self, seconds):
        self.advance(seconds * 1000)
        if self._is_waiting:
            self.run_jobs()

    def send(self, *behaviors, **options):
        """Enqueue a job whose first runs behave in these ways, and return its call."""
        call = self.new_call("enqueue", options=options)
        call.script = [Behavior(kind) for kind in behaviors]
        self.enqueue(call)
        return call

    def wait(self, ms=RETRY_MS):
        self.advance(ms)
        self.part(Master).tick()

    def run_jobs(self):
        """Let the master and then the workers do all that they can do now."""
        self.part(Master).tick()
        self.part(Pool).recover()
