"""The transactional outbox, in a real database. Promise: a committed job is stored once, a rolled-back one never."""

from functools import partial
from math import inf

from batchq.core.clock import SYSTEM
from batchq.core.store import OutagePolicy
from batchq.features.outbox import sender, tables_of
from batchq.features.outbox.relay import Transfer, check_fallback
from batchq.stores.factory import open_fallback
from tests.guarantees.simulation.master import Master
from tests.guarantees.simulation.store import StoreFaults
from tests.guarantees.simulation.world import Part


class Outbox(Part):
    is_producer = True
    must_happen = ("commit",)

    def start(self):
        self._table = None

    def actions(self):
        return {self.transaction: 3}

    def _open_database(self):
        from sqlalchemy import MetaData, create_engine, event

        from batchq.sqlalchemy import use_outbox

        self.world.folder.parent.mkdir(exist_ok=True)
        self._engine, metadata = create_engine(f"sqlite:///{self.world.folder.parent}/application.db"), MetaData()
        event.listen(self._engine, "connect", lambda connection, record: connection.execute("PRAGMA synchronous=OFF"))
        self.world.exits.callback(self._engine.dispose)
        use_outbox(self.world.producer, self._engine, metadata)
        metadata.create_all(self._engine)
        [self._table] = tables_of(self.world.producer.producer)
        # The relay has its own connection, and waits for this host's fallback spool.
        master = self.world.part(Master)
        self._store, self._settings = master.open_store(OutagePolicy()), master.app.settings
        self._fallback = open_fallback(self._store, self._settings)
        self._store.set_outage_policy(OutagePolicy(retry=False, log=False))

    def transaction(self):
        from sqlalchemy.orm import Session

        from batchq.sqlalchemy import enqueue_on_commit

        world, refs = self.world, {}
        if self._table is None:
            self._open_database()
        ending = self.rng.choice(("commit", "commit", "rollback", "producer dies after its commit"))
        with Session(self._engine) as session, world.patch.context() as patch:
            for _ in range(self.rng.randint(1, 4)):
                call = world.new_call("outbox")
                refs[call] = enqueue_on_commit(session, call.target, *call.args, **call.kwargs)
            world.advance(self.rng.choice((1, 200)))
            world.log(ending)
            if ending == "producer dies after its commit":
                patch.setattr(sender, "send", lambda *args: None)
                for call, ref in refs.items():
                    call.has_caller, ref.spooled = False, True
            (session.rollback if ending == "rollback" else session.commit)()
        for call, ref in refs.items():
            world.answer(call, *(("refused",) if ending == "rollback" else ("accepted", ref)))

    def on_tick(self):
        if self.has_work() and not self.world.part(StoreFaults).is_down:
            transfer = Transfer(lambda: self._store, self._settings, SYSTEM, partial(check_fallback, self._fallback))
            if sent := transfer.run(self._table, self._table.backlog().last_id, inf):
                self.world.log("relayed", f"{sent} jobs")

    def has_work(self):
        return self._table is not None and self._table.backlog().waiting > 0
