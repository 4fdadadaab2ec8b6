"""What the command says after Ctrl-C, or when the store loses the import that it follows."""

import os
import shlex

import pytest

from batchq.cli.import_.progress import Lines
from batchq.core.storage.chunks import chunked
from batchq.features.imports.send.part import InputRun
from tests.features.imports.helpers import lose_data, work
from tests.support.imports import interrupt, on
from tests.support.servers import flavours


@pytest.mark.parametrize(
    ("words", "row", "advice", "commands"),
    [
        ("a", "a9", ", but without --restart", ["a"]),
        ("a --name daily", "a0", "", ["a --name daily --restart"]),
        ("a b", "b0", ", but without the files before this one", ["b --restart"]),
        ("a b", "b9", ", but for this file alone and without --restart", ["b"]),
        (
            "a b",
            "a9",
            ", but for this file alone and without --restart. Then import the later files with --restart",
            ["a", "b --restart"],
        ),
    ],
    ids=["begun", "not begun", "second not begun", "second begun", "first begun"],
)
def test_advice_after_an_interrupted_restart_enqueues_each_row_once(spool, monkeypatch, words, row, advice, commands):
    def run(line):
        return spool.run("import", *line.split(), "--job", "load", "--format", "csv")

    def remember(self, one, original=InputRun.remember, **options):
        if one.value["id"] == row:
            raise KeyboardInterrupt
        return original(self, one, **options)

    monkeypatch.setattr(chunked, "__defaults__", (5, 1 << 20))
    for name in "ab":
        spool.write(name, "id\n" + "".join(f"{name}{n}\n" for n in range(10)))
    run(words).ended(0)
    rows = [job.kwargs for job in spool.jobs()]
    with monkeypatch.context() as patch:
        patch.setattr(InputRun, "remember", remember)
        run(f"{words} --restart").ended(130, f"run the same command to resume{advice}\n")
    for command in commands:
        run(command).ended(0)
    assert [job.kwargs for job in spool.jobs()] == rows * 2


def test_advice_to_keep_waiting_leaves_out_restart(spool, monkeypatch):
    monkeypatch.setattr(Lines, "stage", lambda *_: interrupt())
    done = spool.run("import", spool.write("in.csv", "id\n1\n"), "--job", "load", "--restart", "--follow")
    done.ended(130, "Run the same command without --restart to keep waiting")


def test_advice_to_keep_waiting_for_a_pipe_writes_its_table(spool, monkeypatch):
    reader, writer = os.pipe()
    os.write(writer, b"id,state\n1,good\n2,bad\n")
    os.close(writer)
    with open(reader), monkeypatch.context() as patch:
        patch.setattr(Lines, "stage", lambda *_: interrupt())
        done = spool.run("import", f"/dev/fd/{reader}", "--job", "load", "--follow", "--failed", "my rows.csv")
    done.ended(130, "To keep waiting, run: batchq imports")
    assert work(spool) == [1]
    spool.run(*shlex.split(done.err.partition("run: batchq")[2].splitlines()[0])).ended(1)
    assert "bad" in (spool.folder / "my rows.csv").read_text()


@pytest.mark.parametrize("place", flavours(), indirect=True)
def test_follow_fails_if_the_store_loses_the_import(place, monkeypatch):
    monkeypatch.setattr(Lines, "stage", lambda *_: lose_data(place) if place.jobs() else None)
    done = place.run("import", place.write("in.csv", "id\n1\n"), "--job", "load", "--follow")
    done.ended(1, "the store has lost this import")


@pytest.mark.parametrize("place", flavours(), indirect=True)
@pytest.mark.parametrize("flag", ["--follow", "--failed=failed.csv"])
def test_import_that_is_lost_right_after_its_last_row_is_reported(place, flag):
    with on("_finish", lambda: lose_data(place)):
        done = place.run("import", place.write("in.csv", "id\n1\n"), "--job", "load", flag)
    done.ended(1, "the store has lost this import")
