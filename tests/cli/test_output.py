"""Command output on terminals and in pipes: tables, colours, encodings and write errors."""

import io
import os
import signal
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest
from rich.cells import cell_len

from batchq.cli import main, output
from batchq.cli.exits import flush
from batchq.cli.layout import Column, lay_out
from batchq.client.wait_reasons import explain_waits
from tests.support.commands import BATCHQ, JobFactory, Run, environment
from tests.support.facilities import needs_dev_full
from tests.support.servers import free_port
from tests.support.terminal import Terminal
from tests.support.waiting import DEADLINE_S

NAME = "a-queue-with-quite-a-long-name.of-many-parts_and_more.63-chars"


HANDLER = "a_handler_whose_name_is_long_as_well_for_no_reason_at_all"


ERROR = "日本語 テスト: the server of user@example.org is busy, and what follows is a long explanation " * 3


COLUMNS = (
    Column("ID", fixed=True),
    Column("QUEUE"),
    Column("PRI", right=True, optional=1),
    Column("COUNT", right=True),
    Column("ERROR"),
)


@pytest.mark.parametrize(
    ("needed", "line_width", "widths", "moved"),
    [
        ((26, 5, 3, 5, 9), 80, {0: 26, 1: 5, 2: 3, 3: 5, 4: 9}, []),
        ((26, 5, 3, 5, 36), 80, {0: 26, 1: 5, 3: 5, 4: 36}, []),  # an optional column makes room
        ((26, 5, 3, 5, 90), 80, {0: 26, 1: 5, 2: 3, 3: 5}, [4]),  # the longest text moves
        ((26, 40, 3, 5, 90), 60, {0: 26, 3: 5}, [1, 4]),
        ((26, 5, 3, 15, 9), 40, {0: 26}, [1, 3, 4]),  # numbers move last
        ((200, 5, 3, 5, 9), 60, {0: 35, 1: 5, 3: 5, 4: 9}, []),  # a very long id gets its own line
    ],
)
def test_columns_that_do_not_fit_move_to_a_second_line(needed, line_width, widths, moved) -> None:
    assert lay_out(COLUMNS, needed, line_width) == (widths, moved)


@pytest.fixture
def printed(monkeypatch, capsys):
    """Return a function that calls another, and returns its output on a terminal with this many columns."""

    def call(columns, function, *args):
        monkeypatch.setattr(output, "on_terminal", lambda: True)
        monkeypatch.setenv("COLUMNS", str(columns))
        function(*args)
        return capsys.readouterr().out

    return call


@pytest.mark.gate
@pytest.mark.parametrize("columns", [40, 60, 80, 120])
def test_no_required_cell_is_lost_in_any_table(printed, columns) -> None:
    random = Random(columns)
    for _ in range(60):
        kinds = [random.choice([{}, {"right": True}, {"fixed": True}]) for _ in range(random.randint(1, 9))]
        table = output.OutputTable(*(Column(f"C{at}", **kind) for at, kind in enumerate(kinds)))
        rows = [[f"<{row}.{at}{'日' * random.randint(0, 14)}>" for at in range(len(kinds))] for row in range(4)]
        text = printed(columns, table.page, rows[:2])
        assert text.count("\n") == 1 + sum(table.heights(rows[:2]))
        text += printed(columns, table.page, rows[2:])
        assert all(text.count(cell) == 1 for row in rows for cell in row), text
        assert max(map(cell_len, text.splitlines())) <= columns, text


@pytest.mark.parametrize("columns", [60, 80, None])
def test_commands_keep_ids_errors_and_reasons(scene: JobFactory, url: str, printed, capsys, columns) -> None:
    error = "The provider refused the card, " * 5 + "because it has expired"
    dead, waiting = scene.dead("01m8ngny1h0007rxkcqrr56kxd", error=error), scene.pending("01m8ngny1h0017rxkcqrr56kxd")
    scene.store.pause("default")
    [reason] = explain_waits(scene.store, [scene.store.get("default", waiting)])
    for command, answers in {"jobs": (dead, waiting, f"ValueError: {error}", reason.text), "dead": (error,)}.items():
        args = [command, "--url", url]
        text = printed(columns, main, args) if columns else (main(args), capsys.readouterr().out)[1]
        assert all(answer in " ".join(text.split()) for answer in answers), text
        assert not columns or max(map(len, text.splitlines())) <= columns, text


@pytest.mark.slow_variants("160")
@pytest.mark.parametrize("columns", [80, 160])
@pytest.mark.process
def test_tables_fit_the_terminal_and_ids_stay_whole(scene: JobFactory, url: str, here: Path, columns: int) -> None:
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
        "limits",
        "spool ls",
    )
    script = "; ".join(f"echo :{command}:; {' '.join(BATCHQ)} {command}" for command in commands)
    with Terminal(["sh", "-c", script], environment(BATCHQ_URL=url), here, columns=columns, rows=200) as shown:
        shown.wait()
        outputs = {part.split(":", 1)[0]: part.splitlines()[1:] for part in shown.text.split("\n:")}
    # URLs may exceed the width.
    lines = [line for part in outputs.values() for line in part if url not in line]
    assert max(map(cell_len, lines)) <= columns, max(lines, key=cell_len)
    assert sum("kxd" in line for line in outputs["jobs"]) == 6
    assert sum("01m8ngny1h00" in line and "7rxkcqrr56kxd" in line for line in outputs["jobs -s dead"]) == 4
    assert ERROR.strip() in " ".join(" ".join(outputs["dead"]).split())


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
        assert all(frame.startswith(b"FAIL  No pool is running") for frame in frames)
        assert all(b"QUEUE" in frame and b"... and 15 more queues" in frame for frame in frames)
        assert all(frame.count(b"\n") <= 23 for frame in frames)
        shown.process.send_signal(signal.SIGINT)
        assert shown.wait() == 130


@pytest.mark.parametrize("args", [("--help",), ("status",), ("status", "--json"), ("--version",)])
@needs_dev_full
def test_full_disk_on_stdout_exits_with_1(run: Run, url: str, args: tuple[str, ...]) -> None:
    with open("/dev/full", "w") as full:
        done = subprocess.run(
            [sys.executable, "-m", "batchq", *args],
            stdout=full,
            stderr=subprocess.PIPE,
            text=True,
            env=environment(BATCHQ_URL=url),
            timeout=DEADLINE_S,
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
            timeout=DEADLINE_S,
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
            timeout=DEADLINE_S,
            check=False,
        )
        errors += done.stderr
    assert "Too many open files" in errors
    assert "stdout" not in errors


def test_verbose_option_adds_the_traceback_to_an_error(run: Run) -> None:
    env = {"BATCHQ_URL": f"redis://127.0.0.1:{free_port()}/0", "BATCHQ_ENQUEUE_TIMEOUT": "50ms"}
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


@pytest.mark.slow_variants("^200")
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
