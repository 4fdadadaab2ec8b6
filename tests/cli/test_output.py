"""Command output on terminals and in pipes: tables, colours, encodings and write errors."""

from __future__ import annotations

import io
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from rich.cells import cell_len

from batchq.cli import output
from batchq.cli.exits import flush
from batchq.cli.output import Column, fit
from tests.support.commands import BATCHQ, DEADLINE_S, JobFactory, Run, environment
from tests.support.terminal import Terminal

NAME = "a-queue-with-quite-a-long-name.of-many-parts_and_more.63-chars"


HANDLER = "a_handler_whose_name_is_long_as_well_for_no_reason_at_all"


ERROR = "日本語 テスト: the server of user@example.org is busy, and what follows is a long explanation " * 3


COLUMNS = (
    Column("ID", whole=True),
    Column("QUEUE", spare=2),
    Column("PRI", right=True, spare=1),
    Column("COUNT", right=True),
    Column("ERROR", least=20),
)


@pytest.mark.parametrize(
    ("needs", "room", "widths"),
    [
        ((26, 4, 3, 5, 9), 80, [26, 4, 3, 5, 9]),  # everything fits
        ((26, 4, 3, 5, 90), 80, [26, 4, 3, 5, 34]),  # the widest column shrinks
        ((26, 40, 3, 5, 90), 80, [26, 18, 3, 5, 20]),  # but not below its minimum
        ((26, 40, 3, 5, 90), 70, [26, 13, 0, 5, 20]),  # the first optional column is dropped
        ((26, 40, 3, 5, 90), 60, [26, 0, 0, 5, 25]),  # then the second
        ((26, 40, 3, 5, 90), 40, [26, 0, 0, 5, 5]),  # then the minimum is ignored
        ((26, 40, 3, 5, 90), 30, [26, 0, 0, 5, 1]),  # ids and numbers are never cut
        ((26, 4, 3, 5, 0), 80, [26, 4, 3, 5, 0]),
    ],
)
def test_columns_shrink_or_disappear_but_ids_and_numbers_stay_whole(
    needs: tuple[int, ...], room: int, widths: list[int]
) -> None:
    assert fit(COLUMNS, needs, room) == widths


@pytest.mark.parametrize("columns", [80, 160])
@pytest.mark.process
def test_table_rows_do_not_wrap_and_ids_stay_whole(scene: JobFactory, url: str, here: Path, columns: int) -> None:
    for number in range(4):
        scene.dead(f"01m8ngny1h00{number}7rxkcqrr56kxd", NAME, HANDLER, ERROR)
    scene.pending("01m8ngny1h0077rxkcqrr56kxd", NAME, HANDLER)
    scene.active("01m8ngny1h0087rxkcqrr56kxd", "q2", HANDLER)
    commands = (
        "status",
        "jobs",
        "jobs -s dead",
        "dead",
        "dead --by job",
        "dead --by host",
        "doctor",
        "config",
        "gates",
        "spool ls",
    )
    script = "; ".join(f"echo :{command}:; {' '.join(BATCHQ)} {command}" for command in commands)
    with Terminal(["sh", "-c", script], environment(BATCHQ_URL=url), here, columns=columns, rows=200) as shown:
        shown.wait()
        outputs = {part.split(":", 1)[0]: part.splitlines()[1:] for part in shown.text.split("\n:")}
    # URLs may exceed the width.
    lines = [line for part in outputs.values() for line in part if url not in line]
    assert max(map(cell_len, lines)) <= columns, max(lines, key=cell_len)
    assert sum("kxd" in line for line in outputs["jobs"]) == len([line for line in outputs["jobs"] if line]) - 1 == 6
    assert sum("01m8ngny1h00" in line and "7rxkcqrr56kxd" in line for line in outputs["jobs -s dead"]) == 4
    assert len([line for line in outputs["dead"] if line]) == 2


@pytest.mark.process
def test_status_watch_draws_complete_frames_that_fit_the_screen(scene: JobFactory, url: str, here: Path) -> None:
    scene.pending("p")
    for number in range(30):
        scene.pending("p", f"q{number}")
    command = [*BATCHQ, "status", "--watch", "--every", "200ms"]
    # Wide enough for the URL.
    with Terminal(command, environment(BATCHQ_URL=url), here, columns=200) as shown:
        shown.until("default        1")
        scene.pending("p2")
        shown.until("default        2")
        frames = shown.raw.split(b"\x1b[H\x1b[2J")[1:-1]
        assert all(frame.startswith(b"store ") for frame in frames)
        assert all(b"QUEUE" in frame and b"... and 13 more queues" in frame for frame in frames)
        assert all(frame.count(b"\n") <= 23 for frame in frames)
        shown.process.send_signal(signal.SIGINT)
        assert shown.wait() == 130


@pytest.mark.parametrize("args", [("--help",), ("status",), ("status", "--json"), ("--version",)])
def test_full_disk_on_stdout_exits_with_1(run: Run, url: str, args: tuple[str, ...]) -> None:
    with open("/dev/full", "w") as full:
        done = subprocess.run(
            [sys.executable, "-m", "batchq", *args],
            stdout=full,
            stderr=subprocess.PIPE,
            text=True,
            env=environment(BATCHQ_URL=url),
            timeout=30,
            check=False,
        )
    assert (done.returncode, done.stderr) == (1, "batchq: error: stdout: No space left on device\n")


@pytest.mark.process
@pytest.mark.parametrize("args", [("--help",), ("status",), ("status", "--json")])
def test_closed_stdout_pipe_exits_quietly(url: str, args: tuple[str, ...]) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    try:
        done = subprocess.run(
            [sys.executable, "-m", "batchq", *args],
            stdout=writing,
            stderr=subprocess.PIPE,
            text=True,
            env=environment(BATCHQ_URL=url),
            timeout=30,
            check=False,
        )
    finally:
        os.close(writing)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.process
def test_too_many_open_files_is_not_blamed_on_stdout(url: str, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text("from batchq import App\n\napp = App()\n")
    errors = ""
    for limit in range(6, 10):
        limited = ["sh", "-c", f'ulimit -n {limit} && exec "$@"', "sh", sys.executable, "-m", "batchq"]
        done = subprocess.run(
            [*limited, "start", "-n", "1", "--burst", "shop:app"],
            capture_output=True,
            text=True,
            env=environment(BATCHQ_URL=url),
            cwd=tmp_path,
            timeout=30,
            check=False,
        )
        errors += done.stderr
    assert "Too many open files" in errors
    assert "stdout" not in errors


def test_verbose_option_adds_the_traceback_to_an_error(run: Run) -> None:
    env = {"BATCHQ_URL": "redis://127.0.0.1:1/0"}
    assert "Traceback" not in run("jobs", env=env).ended(4).err
    done = run("-v", "jobs", env=env)
    assert done.code == 4
    assert "Traceback" in done.err
    assert done.err.splitlines()[-1].startswith("batchq: error: ")


def test_piped_output_has_no_escape_sequences(run: Run, scene: JobFactory) -> None:
    scene.dead("d")
    for args in (("status",), ("jobs",), ("show", "d"), ("workers",)):
        done = run(*args, env={"FORCE_COLOR": "1", "TERM": "xterm-256color"}).ended(0)
        assert "\x1b" not in done.out + done.err


@pytest.mark.process
@pytest.mark.parametrize("more", [{}, {"NO_COLOR": "1"}])
@pytest.mark.parametrize("columns", ["1", "200"])
def test_terminal_table_escapes_user_text_and_respects_no_color(
    here: Path, url: str, scene: JobFactory, more: dict[str, str], columns: str
) -> None:
    scene.dead("d", error="boom \x1b[2J [red]x[/red]")
    primary, secondary = os.openpty()
    env = environment(BATCHQ_URL=url, TERM="xterm-256color", COLUMNS=columns, **more)
    done = subprocess.Popen([*BATCHQ, "jobs"], stdout=secondary, stderr=subprocess.PIPE, cwd=here, env=env)
    os.close(secondary)
    shown = b""
    try:
        while part := os.read(primary, 65536):
            shown += part
    except OSError:
        pass  # A pty raises OSError when its other side is closed.
    finally:
        os.close(primary)
    _, err = done.communicate(timeout=DEADLINE_S)
    assert (done.returncode, err) == (0, b"")
    assert b"\x1b[2J" not in shown
    if columns == "200":
        assert (b"\x1b[31m" in shown) == (not more)
        assert b"boom \\x1b[2J [red]x[/red]" in shown


def test_ascii_locale_escapes_text_but_json_stays_utf8(run: Run, scene: JobFactory) -> None:
    scene.pending("p", text="🙂")
    ascii_only = {"LC_ALL": "C", "PYTHONIOENCODING": "ascii", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    assert "\\U0001f642" in run("show", "p", env=ascii_only).ended(0).out
    assert run("show", "p", "--json", env=ascii_only).ended(0).json["kwargs"] == {"text": "🙂"}


def test_watch_frame_is_buffered_until_flushed(monkeypatch: pytest.MonkeyPatch) -> None:
    written = io.BytesIO()
    monkeypatch.setattr("sys.stdout", io.TextIOWrapper(io.BufferedWriter(written), line_buffering=True))
    output.write("a line\n")
    assert written.getvalue() == b"a line\n"
    output.write_whole_frames()
    output.write("one\n")
    output.write("two\n")
    assert written.getvalue() == b"a line\n"
    flush()
    assert written.getvalue() == b"a line\none\ntwo\n"
