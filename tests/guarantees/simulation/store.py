"""The store and its faults. Redis is a real server, which producers and pools reach through a proxy."""

from collections import deque
from functools import cache

import tenacity

from batchq.core.settings import config
from batchq.core.util import forks
from batchq.spool.disk import fs
from batchq.spool.engine import store as sql_store
from batchq.stores.redis import base, executor, scripts
from batchq.stores.redis.transport import connect
from batchq.stores.redis.transport.connection import Connection
from batchq.stores.redis.transport.first_try import RedisFirstTry
from tests.guarantees.simulation.world import Part
from tests.support.proxy import Proxy

#: Redis loses at most this much, as under `appendfsync everysec`.
MAX_LOSS_MS = 2000
_REAL_TIMEOUT_S = 60


@cache
def _load_script(name, replaced):
    return scripts.load(name, dict(replaced))


class StoreFaults(Part):
    must_happen = ("store fills", "short insert")
    must_happen_on_redis = ("outage", "stall")

    def __init__(self, world):
        super().__init__(world)
        self.is_down = False
        #: When the last fault ended.
        self._healthy_ms = world.now_ms
        self._has_fault = False
        self._late_request = None
        self._saved_ms = None
        self._first_try_faults = deque(("reply lost", "request delayed", "stall"))

    @property
    def healthy_for_ms(self):
        return 0 if self._has_fault else self.world.now_ms - self._healthy_ms

    def draw_settings(self, settings):
        world = self.world
        # Power cuts are not simulated, so files need no sync.
        for name in ("flush", "flush_dir"):
            world.patch.setattr(fs, name, lambda file: None)
        world.patch.setattr(config, "project_file", lambda *args: None)
        if world.is_redis:
            self._server = world.backend._servers.get(world.backend.kind)
            self._server.client.flushall()
        store = world.backend.open()
        world.exits.callback(world.backend.discard, store)
        world.exits.callback(world.backend.set_full, False)
        if world.is_redis:
            self._use_redis(settings, world.backend.opened[store])
        else:
            settings["url"] = self._direct_url = "memory:"
            world.patch.setattr("batchq.stores.factory.open_store", lambda *args, **options: store)
            insert_one = sql_store.insert_one
            world.patch.setattr(sql_store, "insert_one", lambda *args: self._count_insert(insert_one(*args)))

    def _count_insert(self, is_stored):
        self.world.seen["short insert"] += is_stored
        return is_stored

    def _use_redis(self, settings, prefix):
        world, patch = self.world, self.world.patch
        self._proxy = world.exits.enter_context(Proxy(self._server.port))
        self._direct_url, self._prefix = self._server.url, prefix
        settings.update(url=self._proxy.url, prefix=prefix, fallback_ephemeral=True)
        patch.setattr(base, "Executor", lambda *args, **kw: executor.Executor(*args, **{**kw, "clock_offset": True}))
        patch.setattr(executor, "load", lambda name, replaced: _load_script(name, tuple(replaced.items())))
        patch.setattr(connect, "PAUSES", tenacity.wait_fixed(0.4))
        # Only the proxy makes calls fail, however slow this machine is.
        patch.setattr(Connection, "time_left", lambda connection: _REAL_TIMEOUT_S)
        patch.setattr(Connection, "set_timeout", lambda connection, seconds: None)
        send = RedisFirstTry.send
        patch.setattr(RedisFirstTry, "send", lambda *args: self._before_first_try() or send(*args))

    def _before_first_try(self):
        """A first try needs a healthy store, so a fault that is drawn earlier seldom hits one."""
        self.world.log("first try")
        name = self._first_try_faults[0]
        if self._proxy.cut is None and self._late_request is None and self.world.chance(0.5, f"first try: {name}"):
            faults = {"reply lost": self.lose_reply, "request delayed": self.delay_request, "stall": self.stall}
            self._first_try_faults.rotate(-1)
            self.world.log(f"first try: {name}")
            faults[name]()

    def start(self):
        # Operators reach the store by a route that does not fail, so that their results are exact.
        self.world.operator = self.world.open_app(url=self._direct_url, fallback=False)

    def pop_notification(self, queue):
        """Take a notification for masters from Redis, and return whether there was one."""
        return not self.is_down and bool(self._server.client.lpop(scripts.Keys(self._prefix).of(queue, "timer")))

    def actions(self):
        if not self.world.is_redis:
            return {self.fill: 1, self.heal: 4}
        faults = {self.fill: 0.7, self.outage: 1.5, self.stall: 1, self.lose_reply: 2, self.delay_request: 1}
        return {**faults, self.heal: 2, self.save: 0.5, self.restart: 0.2}

    def _begin(self, event):
        self._has_fault = True
        self.world.log(event)
        self.world.tell("on_fault")

    def fill(self):
        self.world.backend.set_full(True)
        self._begin("store fills")

    def outage(self):
        self._deliver_late_request()
        self._proxy.refusing = self.is_down = True
        self._begin("outage")
        # This comes last: in a stall, the proxy's thread runs it, and the caller continues at once.
        self._proxy.cut_all()

    def lose_reply(self, event="reply lost", *, then=lambda: None):
        """Run the next command, but close its connection before the reply."""

        def cut(reply):
            self._proxy.cut = None
            self._begin(event)
            then()
            return True

        self._deliver_late_request()
        self._proxy.cut, self._has_fault = cut, True

    def stall(self):
        """Run the next command, and then stop answering."""
        self.lose_reply("stall", then=self.outage)

    def fail_next_call(self):
        if self.world.is_redis and not self._has_fault:
            self.rng.choice((self.lose_reply, self.stall, self.delay_request, self.outage))()

    def delay_request(self):
        """Deliver the next script call only after its sender has given up, and has sent it again."""

        def is_delayed(request, number):
            if b"EVALSHA" in request:
                self._begin("request delayed")
            return b"EVALSHA" in request

        if self._late_request is None and self._proxy.cut is None:
            self._late_request, self._has_fault = self._proxy.hold(is_delayed, hang_up=True), True

    def heal(self):
        if not self._has_fault:
            return
        self.world.backend.set_full(False)
        if self.world.is_redis:
            self._proxy.refusing, self._proxy.cut, self.is_down = False, None, False
            self._deliver_late_request()
        self._has_fault, self._healthy_ms = False, self.world.now_ms
        self.world.log("store heals")
        self.world.tell("on_fault")

    def _deliver_late_request(self):
        held, self._late_request, self._proxy.held = self._late_request, None, None
        if held is not None:
            held.release()

    def save(self):
        """Write the snapshot from which the server will restart within `MAX_LOSS_MS`."""
        if self._saved_ms is None:
            self.world.advance(1)
            self._server.client.save()
            self._saved_ms = self.world.now_ms
            self._stored_at_save = {call for call in self.world.calls if call.was_stored}
            self.world.log("snapshot")

    def before_time_passes(self, ms):
        if self._saved_ms is not None and self.world.now_ms + ms > self._saved_ms + MAX_LOSS_MS:
            self.restart()
        if self._has_fault and self.world.chance(0.4):
            self.heal()

    def restart(self):
        """Kill the server, and start it from the earlier snapshot if there is one, or else with all its data."""
        world, client = self.world, self._server.client
        self.heal()
        if self._saved_ms is None:
            client.save()
        clock_key = f"{self._prefix}:clock-offset"
        offset = client.get(clock_key)
        self._server.kill()
        self._proxy.cut_all()
        client.connection_pool.disconnect()
        with world.patch.context() as patch:
            # This step may run inside a producer's sleep, while it holds a lock that its fork hook would wait for.
            patch.setattr(forks, "_registered", {stage: {} for stage in forks.Stage})
            self._server.start()
        client.set(clock_key, offset or 0)
        self._begin("restart")
        since_ms, self._saved_ms = self._saved_ms, None
        if since_ms is not None:
            world.log("writes lost")
            for call in world.calls:
                call.may_be_lost |= call not in self._stored_at_save and not self._is_confirmed(call, since_ms)
                call.is_disturbed |= call.changed_ms >= since_ms or call not in self._stored_at_save
            world.tell("on_data_loss", since_ms)
        self.heal()

    def _is_confirmed(self, call, since_ms):
        """Whether `forward_confirm` protects the call. It keeps a forwarded file for 5 s."""
        is_spooled = call.route == "enqueue" and call.ref is not None and call.ref.spooled
        return (
            is_spooled and self.world.settings.get("forward_confirm") == "grace" and self.world.now_ms < since_ms + 5000
        )

    def recover(self):
        if self._saved_ms is not None:
            self.restart()
        self.heal()
