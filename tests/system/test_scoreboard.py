"""Tests for the scoreboard under concurrent writes, interrupted writes and full disks."""

import errno
import itertools
import os
import signal
import struct
from pathlib import Path

import pytest

from batchq.errors import ConfigError
from batchq.job import Claim
from batchq.system.scoreboard import BUSY, CANCEL, ENTRY, HEADER, MAX_SLOTS, SLOT, Owner, Scoreboard
from tests.support.mounts import fill, small


def claim(number: int) -> Claim:
    return Claim("q" * (number % 60 + 1), f"{number:020d}", number, b"{}")


@pytest.mark.process
def test_read_during_a_write_never_mixes_two_runs() -> None:
    board = Scoreboard(1)
    slot = board.slot(0)
    pid = os.fork()
    if pid == 0:
        number = 0
        while True:
            number += 1
            slot.begin(claim(number), f"handler-{number}", number, number)
            slot.end()
    try:
        seen: set[int] = set()
        while len(seen) < 300:
            run = slot.run()
            if run is None or run.torn:
                continue
            seen.add(run.number)
            expected = claim(run.number)
            assert run.is_of(expected), f"a mixture: {run}"
            assert (run.started_ns, run.timeout_ms) == (run.number, run.number), f"a mixture: {run}"
            assert run.handler == f"handler-{run.number}"
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


@pytest.mark.process
def test_value_that_is_being_rewritten_never_reads_as_zero() -> None:
    """A zero state means booting, so the master would report a healthy worker, and a zero flag would end quiet mode."""
    board = Scoreboard(1)
    slot = board.slot(0)

    def write(claimed: int) -> None:
        slot.say(BUSY, claimed)
        slot.request_interrupt(7, CANCEL)
        slot.acknowledge_interrupt(7)
        slot.be(17, 4711)
        slot.enter("worker")
        board.quiet = True

    write(0)
    pid = os.fork()
    if pid == 0:
        for claimed in itertools.count():
            write(claimed)
    try:
        seen = set()
        while slot.claimed < 100_000:
            seen.add((slot.state, slot.order(), slot.heard, slot.process, slot.worker, board.quiet))
        assert seen <= {(BUSY, (7, CANCEL), 7, (17, 4711), "worker", True)}
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def test_disk_space_is_reserved_without_posix_fallocate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """macOS lacks the call and musl may refuse it. Writing to a sparse mapping on a full disk kills the process."""

    def refused(fd: int, at: int, size: int) -> None:
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))

    monkeypatch.setattr(os, "posix_fallocate", refused, raising=False)
    path = tmp_path / "b"
    board = Scoreboard.at(str(path))
    board.take_ownership(Owner(17, 4711, 3, "abcdefgh"))
    size = HEADER + MAX_SLOTS * SLOT
    assert path.stat().st_blocks * 512 >= size
    assert len(board.slot(511).allocate_entries(8)) == 8
    assert path.stat().st_blocks * 512 >= size + 8 * ENTRY


@pytest.mark.process
def test_board_on_a_full_disk_is_refused(tmp_path: Path) -> None:
    with small(tmp_path / "disk") as disk:
        fill(disk)
        with pytest.raises(ConfigError, match="No space left"):
            Scoreboard.at(str(disk / "b"))


def test_partly_written_record_counts_as_a_running_job() -> None:
    board = Scoreboard(1)
    slot = board.slot(0)
    assert slot.run() is None
    slot.begin(claim(1), "handler", 1, 0)
    slot.end()
    run = slot.run()
    assert run is not None
    assert (run.in_progress, run.torn) == (False, False)
    slot._memory[slot._at + 160 : slot._at + 168] = struct.pack("<Q", 2)
    run = slot.run()
    assert run is not None
    assert (run.number, run.in_progress, run.torn) == (2, True, True)
