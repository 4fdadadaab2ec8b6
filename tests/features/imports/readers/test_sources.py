"""Reading from paths, pipes and devices, and from files that are large or change during the import."""

import gzip
import json
import os
import subprocess
import sys

import pytest

from batchq.features.imports.readers.rows import InputRefused, Row
from tests.support.facilities import accepts_non_utf8_names
from tests.support.imports import ImportFolder, Reader, on
from tests.support.waiting import DEADLINE_S


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"PK\x03\x04" + bytes(100), "zip"),
        (b"PAR1\x15" + bytes(100), "Parquet"),
        (b"SQLite format 3\x00" + bytes(100), "SQLite"),
        (gzip.compress(b"PK\x03\x04" + bytes(100)), "zip"),
        (gzip.compress(gzip.compress(b"a,b\n")), "gzip around gzip"),
    ],
    ids=["zip", "parquet", "sqlite", "zip in gzip", "gzip twice"],
)
def test_binary_file_is_refused_with_the_name_of_its_format(read: Reader, data: bytes, message: str) -> None:
    with pytest.raises(InputRefused) as caught:
        read("f.csv", data)
    assert message in str(caught.value)


def test_every_invalid_path_is_reported_before_the_first_row(spool: ImportFolder) -> None:
    good = spool.write("good.csv", "a\n1\n")
    (spool.folder / "folder").mkdir()
    (spool.folder / "loop").symlink_to("loop")
    done = spool.run("import", good, "missing.csv", "folder", "loop", "--job", "echo").ended(2)
    assert [line.split()[2] for line in done.err.splitlines()] == ["missing.csv", "folder", "loop"]
    assert spool.store.queues() == []


def test_paths_that_are_not_utf8_work_and_are_shown_escaped(spool: ImportFolder) -> None:
    if not accepts_non_utf8_names(spool.folder):
        pytest.skip("the file system allows only UTF-8 names")
    name = os.fsdecode(b"caf\xe9.csv")
    (spool.folder / name).write_text("a,b\n1,2\n3\n")
    done = spool.imported(name, "--job", "echo", "--state-dir", str(spool.folder / os.fsdecode(b"st\xe4te")))
    assert (done["enqueued"], done["rejected"], done["file"]) == (1, 1, "caf\\udce9.csv")
    [rejected] = (spool.folder / f"{name}.rejects.ndjson").read_bytes().splitlines()
    assert json.loads(rejected)["file"] == done["file"]
    again = spool.imported(name, "--job", "echo", "--state-dir", str(spool.folder / os.fsdecode(b"st\xe4te")))
    assert (again["enqueued"], again["earlier"]) == (0, 1)
    other = os.fsdecode(bytes(spool.folder) + b"/sp\xf6ol")
    assert spool.run("import", name, "--job", "echo", BATCHQ_URL="", BATCHQ_SPOOL=other).code == 1
    assert json.loads(spool.run("imports", "--json", BATCHQ_URL="", BATCHQ_SPOOL=other).ended(0).out)["rows"] == 2


def test_all_headers_are_checked_before_the_first_file_is_imported(spool: ImportFolder) -> None:
    good, bad = spool.write("good.csv", "a\n1\n"), spool.write("bad.csv", "a,a\n1,2\n")
    spool.run("import", good, bad, "--job", "echo").refused(2, "bad.csv", "same name")
    assert spool.store.queues() == []


@pytest.mark.skipif(os.geteuid() == 0, reason="root may read everything")
def test_file_without_read_permission_is_refused(spool: ImportFolder) -> None:
    name = spool.write("secret.csv", "a\n1\n")
    (spool.folder / name).chmod(0)
    spool.run("import", name, "--job", "echo").refused(2, "Permission denied")


@pytest.mark.process
def test_stdin_fifo_and_device_can_be_imported(spool: ImportFolder) -> None:
    data = b"a,b\n" + b"".join(b"%d,x\n" % n for n in range(1000))
    for path in ("-", "/dev/stdin"):
        done = spool.imported(path, "--job", "echo", "--rejects", "r.ndjson", stdin=data)
        assert (done["code"], done["enqueued"]) == (0, 1000)
        assert "cannot be resumed" in done["err"]
    os.mkfifo(spool.folder / "fifo")
    writer = subprocess.Popen(
        [sys.executable, "-c", "import sys; open('fifo','wb').write(sys.stdin.buffer.read())"],
        cwd=spool.folder,
        stdin=subprocess.PIPE,
    )
    assert writer.stdin is not None
    writer.stdin.write(data)
    writer.stdin.close()
    assert spool.imported("fifo", "--job", "echo")["enqueued"] == 1000
    assert writer.wait() == 0
    assert len(spool.jobs()) == 3000
    done = spool.imported("/dev/null", "--job", "echo", "--rejects", "r.ndjson")
    assert (done["code"], done["rows"]) == (0, 0)


@pytest.mark.gate
@pytest.mark.parametrize("grows", [True, False])
def test_file_that_changes_during_the_import_is_reported(spool: ImportFolder, grows: bool) -> None:
    name = spool.write("log.csv", b"a\n" + b"1\n" * 1000)
    with on("moved", lambda: spool.write(name, b"a\n" + b"1\n" * (1001 if grows else 900))):
        done = spool.imported(name, "--job", "echo")
    assert (done["code"], done["end"], done["enqueued"]) == (1, "changed", len(spool.jobs()))
    assert "rows may be missing" in done["err"]


@pytest.mark.process
def test_large_cells_are_imported_and_oversized_cells_are_rejected(spool: ImportFolder) -> None:
    """The smaller sizes surround the default field limit of the csv module, 131,072."""
    sizes = [131_071, 131_072, 131_073, 1_000_000, 20_000_000, 1]
    rows = b"a,b\n" + b"".join(b'%d,%b\n%d,"%b"\n' % (s, b"x" * s, s, b"y" * (s - 1) + b"\n") for s in sizes)
    done = spool.imported(spool.write("wide.csv", rows), "--job", "echo")
    assert (done["enqueued"], done["rejected"], done["code"]) == (10, 2, 1)
    assert "_csv" not in done["err"]
    assert [len(job.kwargs["b"]) for job in spool.jobs()] == [n for s in sizes if s < 10**7 for n in (s, s)]
    assert (spool.folder / "wide.csv.rejects.ndjson").stat().st_size < 300_000


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.process
def test_memory_stays_bounded_for_huge_records(spool: ImportFolder) -> None:
    line = b'{"n":1,"t":"' + b"x" * 2000 + b'"}\n'
    spool.write("many.ndjson", line * 5000 + b'{"t":"' + b"y" * 50_000_000 + b'"}\n' + line)
    spool.write("bomb.ndjson.gz", gzip.compress(b"x" * (1 << 20)) * 150)
    script = (
        "import sys; from batchq.cli import main; code = main(sys.argv[1:]); "
        # Use VmHWM, because a forked process inherits the ru_maxrss of its parent.
        "print([line.split()[1] for line in open('/proc/self/status') if line.startswith('VmHWM')][0])"
    )
    for name, rows in (("many.ndjson", 5002), ("bomb.ndjson.gz", 1)):
        done = subprocess.run(
            [sys.executable, "-c", script, "import", "--no-check", name, "--job", "echo", "--dry-run"],
            cwd=spool.folder,
            env=spool.env(),
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=True,
        )
        summary, rss = done.stdout.strip().splitlines()
        assert f"= {rows} rows" in summary
        assert int(rss) < 120_000


def test_row_keeps_its_raw_bytes(read: Reader) -> None:
    [row] = read("f.csv", b'a,b\n1,"x\r\ny"\r\n')
    assert isinstance(row, Row)
    assert b"".join(row.raw) == b'1,"x\r\ny"\r\n'
