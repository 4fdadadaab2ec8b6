"""Imports whose runs are made by this release and a later one."""

import sys
from contextlib import contextmanager
from dataclasses import asdict

import pytest

from batchq.core.formats.states import State
from batchq.features.imports import session
from batchq.features.imports.stored import state
from tests.features.imports.helpers import load
from tests.support.imports import interrupt, on

#: The rejected first row holds back every tenth row.
ROWS = "id,qty\na0,x\n" + "".join(f"a{n % 10},{n}\n" for n in range(1000))
FLAGS = ("--sequence-column", "id", "--halt-on-dead")


@contextmanager
def next_reader():
    with pytest.MonkeyPatch.context() as patch:
        for name, module in list(sys.modules.items()):
            if name.startswith(session.__package__) and hasattr(module, "READER"):
                patch.setattr(module, "READER", module.READER + 1)
        yield


def send_first_chunk(spool):
    with on("sending", lambda: spool.jobs() and interrupt(), once=False):
        load(spool, ROWS, *FLAGS).ended(130)


@pytest.mark.gate
def test_next_reader_resumes_with_the_same_rows(spool):
    send_first_chunk(spool)
    with next_reader():
        load(spool, ROWS, *FLAGS)
    jobs = spool.jobs() + spool.jobs(state=State.DELAYED)
    assert sorted(job.kwargs["qty"] for job in jobs) == [n for n in range(1000) if n % 10]


def test_import_of_a_later_reader_is_not_resumed(spool):
    with next_reader():
        send_first_chunk(spool)
    load(spool, ROWS, *FLAGS).ended(2, "A later release")


def test_stored_state_may_have_later_keys(spool, monkeypatch):
    def publish(file, one):
        file._directory.put("state", [file.source, file._job], asdict(one) | {"later": 1})

    monkeypatch.setattr(state.StateFile, "publish", publish)
    load(spool, "id,qty\na,1\n").ended(0)
    load(spool, "id,qty\nb,1\n").ended(0)
