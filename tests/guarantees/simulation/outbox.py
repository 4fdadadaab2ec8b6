"""Jobs in transactions. Promise: a committed job is stored once, and a rolled-back one never.

`transaction` uses an outbox that the application has asked for. `guarded_transaction` makes the calls of Django's
default, whose rows only guard against a crash. `tests/features/outbox/django_default_checks.py` draws the blocks,
savepoints and crashes of real Django transactions.
"""

from functools import partial
from importlib.util import find_spec
from math import inf

from batchq.core.storage.store import OutagePolicy
from batchq.core.util.clock import SYSTEM
from batchq.errors import QueueFull
from batchq.features.outbox import memory, sender, tables_of
from batchq.features.outbox.relay import Transfer, check_fallback
from batchq.stores.factory import open_fallback
from tests.guarantees.simulation.master import Master
from tests.guarantees.simulation.store import StoreFaults
from tests.guarantees.simulation.world import Part

CRASHES = ("producer dies before its commit", "producer dies after its commit", "producer dies after its send")


def _crash(why, *args):
    raise OSError(why)


class SqlAlchemyDatabase:
    def __init__(self, world):
        from sqlalchemy import MetaData, create_engine, event

        from batchq.sqlalchemy import use_outbox

        world.folder.parent.mkdir(exist_ok=True)
        self._engine, metadata = create_engine(f"sqlite:///{world.folder.parent}/application.db"), MetaData()
        event.listen(self._engine, "connect", lambda connection, record: connection.execute("PRAGMA synchronous=OFF"))
        world.exits.callback(self._engine.dispose)
        use_outbox(world.producer, self._engine, metadata)
        metadata.create_all(self._engine)
        [self.table] = tables_of(world.producer.producer)
        self._session = None

    def enqueue(self, call):
        from sqlalchemy.orm import Session

        from batchq.sqlalchemy import enqueue_on_commit

        self._session = self._session or Session(self._engine)
        return enqueue_on_commit(self._session, call.target, *call.args, **call.kwargs)

    def end_transaction(self, commits):
        with self._session as session:
            (session.commit if commits else session.rollback)()
        self._session = None


class PlainDatabase:
    """Makes the same calls of the store without SQLAlchemy, so that a seed gives the same run."""

    def __init__(self, world):
        self.table, self._entries = memory._MemoryTable(), []

    def enqueue(self, call):
        job = call.target.build_deferred(call.args, call.kwargs)
        self._entries.append(sender.prepare(job))
        return job.ref

    def end_transaction(self, commits):
        entries, self._entries = self._entries, []
        if commits:
            self.table.insert(entry.row for entry in entries)
            sender.send(self.table, entries)


class Outbox(Part):
    is_producer = True
    must_happen = ("commit",)
    database_class = SqlAlchemyDatabase if find_spec("sqlalchemy") else PlainDatabase

    def start(self):
        self._table = None

    def actions(self):
        return {self.transaction: 2, self.guarded_transaction: 2}

    def _open_database(self):
        self._database = self.database_class(self.world)
        self._table = self._database.table
        # The relay has its own connection, and waits for this host's fallback spool.
        master = self.world.part(Master)
        self._store, self._settings = master.open_store(OutagePolicy()), master.app.settings
        self._fallback = open_fallback(self._store, self._settings)
        self._store.set_outage_policy(OutagePolicy(retry=False, log=False))

    def transaction(self):
        world, refs = self.world, {}
        if self._table is None:
            self._open_database()
        ending = self.rng.choice(("commit", "commit", "rollback", "producer dies after its commit"))
        with world.patch.context() as patch:
            for _ in range(self.rng.randint(1, 4)):
                call = world.new_call("outbox")
                refs[call] = self._database.enqueue(call)
            world.advance(self.rng.choice((1, 200)))
            world.log(ending)
            if ending == "producer dies after its commit":
                patch.setattr(sender, "send", lambda *args: None)
                for call, ref in refs.items():
                    call.has_caller, ref._receipt.spooled = False, True
            self._database.end_transaction(commits=ending != "rollback")
        for call, ref in refs.items():
            world.answer(call, *(("refused",) if ending == "rollback" else ("accepted", ref)))

    def guarded_transaction(self):
        world = self.world
        if self._table is None:
            self._open_database()
        ending = self.rng.choice(("commit", "commit", "rollback", *CRASHES))
        waiting = dict(filter(None, (self._begin_wait() for _ in range(self.rng.randint(1, 4)))))
        world.advance(self.rng.choice((1, 200)))
        world.log(ending)
        entries = [sender.prepare(deferred, is_tagged=True) for deferred in waiting.values()]
        for deferred in waiting.values():
            deferred.end_wait()
        if ending in ("rollback", "producer dies before its commit") or not entries:
            for call in waiting:
                world.answer(call, "refused")
            return
        self._table.insert(entry.row for entry in entries)
        with world.patch.context() as patch:
            if ending == "producer dies after its send":
                patch.setattr(self._table, "delete", partial(_crash, ending))
            if ending != "producer dies after its commit":
                sender.send_or_spool(self._table, entries)
        for call, deferred in waiting.items():
            if ending == "producer dies after its commit":
                call.has_caller, deferred.receipt.spooled = False, True
            elif deferred.receipt.is_in_outbox is None:
                call.route = "committed"
            world.answer(call, "accepted", deferred.ref)

    def _begin_wait(self):
        call = self.world.new_call("outbox")
        deferred = call.target.build_deferred(call.args, call.kwargs)
        try:
            deferred.begin_wait()
        except QueueFull:
            self.world.answer(call, "refused")
            return None
        return call, deferred

    def on_tick(self):
        if self.has_work() and not self.world.part(StoreFaults).is_down:
            transfer = Transfer(lambda: self._store, self._settings, SYSTEM, partial(check_fallback, self._fallback))
            if sent := transfer.run(self._table, self._table.backlog().last_id, inf):
                self.world.log("relayed", f"{sent} jobs")

    def has_work(self):
        return self._table is not None and self._table.backlog().waiting > 0
