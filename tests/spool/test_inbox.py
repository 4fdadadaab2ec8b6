"""Writing inbox files, and accepting or rejecting their contents."""

import errno
import json
import os
import socket
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from batchq.core.formats.states import ResultCode, State
from batchq.core.storage.store import Ingested
from batchq.core.util.clock import MAX_FIRE_MS, ManualClock
from batchq.errors import ConfigError
from batchq.job import Completed, IdempotencyKey, NewJob, pack_row
from batchq.spool import SpoolStore, drop, inbox
from batchq.spool.disk import fs
from tests.spool.helpers import HOUR_MS, job_ids, leftovers, put_file, rejection_reasons
from tests.support.facilities import accepts_non_utf8_names
from tests.support.spools import Q, a_job, check_counters, claim_all, ingest


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "s"


@pytest.fixture
def store(path: Path, clock: ManualClock) -> Iterator[SpoolStore]:
    opened = SpoolStore(path, clock=clock)
    yield opened
    opened.close()
    check_counters(path)


# -- file contents --------------------------------------------------------------------------------------------------


def test_minimal_and_complete_lines_are_ingested(store: SpoolStore, path: Path, clock: ManualClock) -> None:
    fire = store.now_ms() + HOUR_MS
    lines = [
        {"job": "send"},
        {
            "v": 1,
            "id": "invoice-17",
            "queue": "images",
            "job": "resize",
            "args": [1, "two"],
            "kwargs": {"deep": {"er": [None]}},
            "priority": 7,
            "at": fire,
            "max": 3,
            "timeout": 5000,
            "keep": 60_000,
            "colour": "blue",
        },
        {"job": "send", "delay_ms": 1000},
    ]
    put_file(path, "orders.json", "\n".join(json.dumps(line) for line in lines))
    assert ingest(store) == Ingested(1, 3, 0)
    assert leftovers(path) == []
    [plain] = store.jobs("default", State.PENDING).jobs
    assert (plain.job, plain.args, plain.priority, plain.enqueued_ms) == ("send", [], 0, store.now_ms())
    assert plain.id.endswith(":1")
    [image] = store.jobs("images", State.DELAYED).jobs
    assert (image.id, image.job, image.args, image.kwargs) == (
        "invoice-17",
        "resize",
        [1, "two"],
        {"deep": {"er": [None]}},
    )
    assert (image.priority, image.since_ms, image.max_attempts) == (7, fire, 3)
    [later] = store.jobs("default", State.DELAYED).jobs
    assert later.since_ms == store.now_ms() + 1000
    clock.advance(2 * HOUR_MS)
    [claim] = claim_all(store, "w1", queue="images")
    row = json.loads(claim.row)
    assert {key: row[key] for key in ("max", "timeout", "keep", "colour")} == {
        "max": 3,
        "timeout": 5000,
        "keep": 60_000,
        "colour": "blue",
    }


@pytest.mark.parametrize("indent", [None, 2])
def test_import_keys_and_a_byte_order_mark_are_accepted(store, path, indent):
    line = {"job": "send", "queue": Q, "delay": 1.5, "max_attempts": 2, "id": None}
    put_file(path, "job.json", json.dumps(line, indent=indent).encode("utf-8-sig"))
    assert ingest(store) == Ingested(1, 1, 0)
    [job] = store.jobs(Q, State.DELAYED).jobs
    assert (job.since_ms, job.max_attempts) == (store.now_ms() + 1500, 2)


@pytest.mark.parametrize(
    ("extra", "warning"),
    [
        ({"priorty": 5}, "unknown key 'priorty'; did you mean priority?"),
        ({"delay": "soon"}, "delay: expected a non-negative number of seconds, found 'soon'"),
        ({"max": 2, "max_attempts": 3}, "max, max_attempts: use only one of these keys"),
        ({"job": "any name", "timeout": 2**53, "trace": "00-1-2-01", "state": "dead"}, None),
        ({"details": {"event_id": "evt-3"}}, None),
    ],
)
def test_lines_valid_in_the_first_release_are_kept_and_ignored_keys_reported(store, path, monkeypatch, extra, warning):
    events = []
    monkeypatch.setattr(inbox.log, "event", lambda _level, name, **keys: events.append((name, keys["error"])))
    put_file(path, "job.json", json.dumps({"job": "send", "queue": Q} | extra))
    assert ingest(store) == Ingested(1, 1, 0)
    [claim] = claim_all(store, "w1")
    row = json.loads(claim.row)
    row.pop("by_name", None)
    assert row == {"t": store.now_ms(), "job": "send"} | extra
    assert events == ([("inbox_keys_ignored", warning)] if warning else [])


def test_pretty_printed_object_is_one_job(store: SpoolStore, path: Path) -> None:
    put_file(path, "job.json", json.dumps({"id": "a", "queue": Q, "job": "send", "args": [1]}, indent=2))
    assert ingest(store) == Ingested(1, 1, 0)
    assert job_ids(store) == ["a"]


def test_id_in_a_file_is_remembered_unless_given_is_false(store: SpoolStore, path: Path) -> None:
    for name, line in (("a", {"id": "a"}), ("b", {"id": "b", "given": False})):
        put_file(path, name, json.dumps({"job": "send", "queue": Q} | line))
    ingest(store)
    store.acknowledge(Q, "w1", [Completed(claim) for claim in claim_all(store, "w1")])
    assert store.enqueue(Q, [a_job("a", given=True), a_job("b", given=True)]).codes == [ResultCode.KNOWN, ResultCode.OK]


def test_every_job_option_survives_drop_and_ingest(store: SpoolStore, path: Path, clock: ManualClock) -> None:
    row = pack_row("send", ["ä", {"b": 1.5}], {"k": None}, max_attempts=9, timeout_ms=77, keep_ms=5)
    jobs = [
        (Q, NewJob("plain", row)),
        (Q, NewJob("first", row, priority=100, given=True)),
        ("other", NewJob("late", row, priority=-100, delay_ms=5000)),
        ("other", NewJob("dated", row, fire_ms=store.now_ms() + 9000)),
    ]
    [name] = drop(path, jobs, clock=clock)
    assert name.endswith(".4.ndjson")
    assert inbox.census(path) == inbox.Census(1, 4, 0)
    assert ingest(store) == Ingested(1, 4, 0)
    assert job_ids(store) == ["first", "plain"]
    fires = {job.id: (job.since_ms, job.priority) for job in store.jobs("other", State.DELAYED).jobs}
    assert fires == {"late": (store.now_ms() + 5000, -100), "dated": (store.now_ms() + 9000, 0)}
    [first, plain] = claim_all(store, "w1")
    assert json.loads(plain.row) == {"t": store.now_ms()} | json.loads(row)
    store.acknowledge(Q, "w1", [Completed(first), Completed(plain)])
    assert store.enqueue(Q, [a_job("plain", given=True), a_job("first", given=True)]).codes == [
        ResultCode.OK,
        ResultCode.KNOWN,
    ]


@pytest.mark.gate
def test_large_drop_is_split_into_files_and_keeps_its_order(store: SpoolStore, path: Path) -> None:
    ids = [f"j{n:05d}" for n in range(2500)]
    assert len(drop(path, [(Q, a_job(id)) for id in ids])) == 3
    large = NewJob("large", pack_row("send", ["x" * (9 << 20)]))
    assert len(drop(path, [(Q, large), (Q, large._replace(id="larger"))])) == 2
    while ingest(store).files:
        pass
    assert job_ids(store) == [*ids, "large", "larger"]


def test_file_with_the_idempotency_key_of_a_successful_enqueue_adds_no_job(store: SpoolStore, path: Path) -> None:
    done, lost = IdempotencyKey("lane", 1), IdempotencyKey("lane", 2)
    store.enqueue(Q, [a_job("a")], done)
    store.acknowledge(Q, "w1", [Completed(claim) for claim in claim_all(store, "w1")])
    drop(path, [(Q, a_job("a"))], key=done, maybe=True)
    drop(path, [(Q, a_job("b"))], key=lost, maybe=True)
    assert ingest(store) == Ingested(2, 2, 0)
    assert job_ids(store) == ["b"]
    assert store.enqueue(Q, [a_job("b")], lost).codes == [ResultCode.AGAIN]


def test_same_file_dropped_again_is_ingested_again(store: SpoolStore, path: Path) -> None:
    for _ in range(3):
        put_file(path, "job.json", '{"job":"send","queue":"mail"}')
        assert ingest(store) == Ingested(1, 1, 0)
    assert store.stats(Q).counts["pending"] == 3


BAD_LINES = {
    "no JSON": (b"{job", "line 1: JSON"),
    "no object": (b"[1]", "line 1: expected an object, found list"),
    "no job": (b'{"args":[]}', "line 1: job: expected the handler's name, found none"),
    "empty job": (b'{"job":""}', "job: expected the handler's name"),
    "job no string": (b'{"job":5}', "job: expected the handler's name, a string, found 5"),
    "version": (b'{"job":"x","v":2}', "v: expected 1, found 2"),
    "args": (b'{"job":"x","args":{}}', "args: expected a list, found {}"),
    "kwargs": (b'{"job":"x","kwargs":[]}', "kwargs: expected an object"),
    "queue": (b'{"job":"x","queue":"../etc"}', "queue: '../etc' is not a valid queue name"),
    "queue no string": (b'{"job":"x","queue":5}', "queue: expected a string"),
    "id": (b'{"job":"x","id":"a b"}', "job_id: 'a b' is not a valid id"),
    "id number": (b'{"job":"x","id":5}', "id: expected a string"),
    "priority": (b'{"job":"x","priority":101}', "priority: expected a whole number from -100 to 100"),
    "priority bool": (b'{"job":"x","priority":true}', "priority: expected a whole number"),
    "at float": (b'{"job":"x","at":1.5}', "at: expected a whole number"),
    "at late": (b'{"job":"x","at":%d}' % (MAX_FIRE_MS + 1), "at: expected a whole number from 0 to 2199023255551"),
    "delay late": (b'{"job":"x","delay_ms":%d}' % MAX_FIRE_MS, "after 7 September 2039"),
    "delay negative": (b'{"job":"x","delay_ms":-1}', "delay_ms: expected a whole number"),
    "both": (b'{"job":"x","delay_ms":1,"at":1}', "at, delay_ms: use only one of these keys"),
    "max": (b'{"job":"x","max":0}', "max: expected a whole number from 1"),
    "max huge": (b'{"job":"x","max":99999999999999999999}', "line 1:"),
    "idempotency key": (b'{"job":"x","mark":["a"]}', "mark: expected [lane, call]"),
    "idempotency key with a surrogate": (
        b'{"job":"x","mark":["\\ud800",1]}',
        "mark[0]: a string with a lone surrogate",
    ),
    "given": (b'{"job":"x","id":"a","given":1}', "given: expected true or false"),
    "twice": (b'{"job":"x","job":"y"}', "'job' appears twice"),
    "nan": (b'{"job":"x","args":[NaN]}', "NaN is not valid JSON"),
    "big": (b'{"job":"x","args":[123456789012345678901234567890]}', "beyond 64 bits"),
    "surrogate": (b'{"job":"x","args":["\\ud800"]}', "line 1:"),
    "utf-8": (b'{"job":"\xff"}', "invalid UTF-8"),
    "deep": (b'{"job":"x","args":' + b"[" * 5000 + b"]" * 5000 + b"}", "nested deeper"),
    "second line": (b'{"job":"x"}\n{"job":1}\n', "line 2: job:"),
    "empty": (b"", "expected at least one job, found an empty file"),
    "blank": (b"\n \n\n", "expected at least one job, found an empty file"),
    "nul": (b"\x00" * 100, "line 1:"),
    "too many lines": (b'{"job":"x"}\n' * 1001, "expected at most 1000 lines, found 1001"),
}


@pytest.mark.gate
@pytest.mark.parametrize("name", BAD_LINES)
def test_file_with_an_invalid_line_is_rejected_whole_with_a_reason(store: SpoolStore, path: Path, name: str) -> None:
    data, why = BAD_LINES[name]
    put_file(path, "1.json", '{"job":"send","queue":"mail","id":"before"}')
    put_file(path, "2.json", data)
    put_file(path, "3.json", '{"job":"send","queue":"mail","id":"after"}')
    assert ingest(store) == Ingested(2, 2, 1)
    assert job_ids(store) == ["before", "after"]
    assert store.queues() == [Q]
    assert list(rejection_reasons(path)) == ["2.json"]
    assert why in rejection_reasons(path)["2.json"]
    [kept] = [p for p in (path / "inbox" / "bad").iterdir() if p.suffix != ".why"]
    assert kept.read_bytes() == data
    assert leftovers(path) == []


# -- unsafe and unreadable files ------------------------------------------------------------------------------------


def _link(path: Path, name: str) -> None:
    secret = path.parent / "secret"
    secret.write_text('{"job":"send","queue":"mail","id":"stolen"}')
    (path / "inbox" / "new" / name).symlink_to(secret)


def _hard_link(path: Path, name: str) -> None:
    secret = path.parent / "hard"
    secret.write_text('{"job":"send","queue":"mail","id":"stolen"}')
    os.link(secret, path / "inbox" / "new" / name)


def _folder(path: Path, name: str) -> None:
    (path / "inbox" / "new" / name / "inner").mkdir(parents=True)


def _fifo(path: Path, name: str) -> None:
    os.mkfifo(path / "inbox" / "new" / name)


def _socket(path: Path, name: str) -> None:
    here = os.getcwd()
    os.chdir(path / "inbox" / "new")
    try:
        socket.socket(socket.AF_UNIX).bind(name)
    finally:
        os.chdir(here)


def _large(path: Path, name: str) -> None:
    with open(path / "inbox" / "new" / name, "wb") as file:
        file.truncate(17 << 20)


UNSAFE_FILES: dict[str, tuple[Callable[[Path, str], None], str]] = {
    "symlink": (_link, "expected a regular file, found a symbolic link"),
    "hard link": (_hard_link, "found 2 hard links"),
    "folder": (_folder, "found a directory"),
    "fifo": (_fifo, "found a FIFO or device"),
    "socket": (_socket, "found a socket or device"),
    "large": (_large, "expected at most 16777216 bytes"),
}


@pytest.mark.parametrize("kind", UNSAFE_FILES)
def test_unsafe_file_is_rejected_and_does_not_block_others(store: SpoolStore, path: Path, kind: str) -> None:
    make, why = UNSAFE_FILES[kind]
    put_file(path, "1.json", '{"job":"send","queue":"mail","id":"before"}')
    make(path, "2.json")
    put_file(path, "3.json", '{"job":"send","queue":"mail","id":"after"}')
    assert ingest(store) == Ingested(2, 2, 1)
    assert job_ids(store) == ["before", "after"]
    assert why in rejection_reasons(path)["2.json"]
    assert leftovers(path) == []
    assert ingest(store) == Ingested(0, 0, 0)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change a file's owner")
def test_file_of_another_user_is_rejected(store: SpoolStore, path: Path) -> None:
    put_file(path, "a.json", '{"job":"send"}')
    os.chown(path / "inbox" / "new" / "a.json", 12345, -1)
    assert ingest(store) == Ingested(0, 0, 1)
    assert "found 12345" in rejection_reasons(path)["a.json"]


def test_unreadable_file_is_rejected_and_does_not_block_others(
    store: SpoolStore, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_file(path, "1.json", '{"job":"send","queue":"mail","id":"a"}')
    put_file(path, "2.json", '{"job":"send","queue":"mail","id":"b"}')
    read, calls = os.read, []

    def failing(fd: int, n: int) -> bytes:
        calls.append(fd)
        if len(calls) == 1:
            raise OSError(errno.EIO, "Input/output error")
        return read(fd, n)

    monkeypatch.setattr(fs.os, "read", failing)
    assert ingest(store) == Ingested(1, 1, 1)
    assert "found Input/output error" in rejection_reasons(path)["1.json"]


UNUSUAL_NAMES = [
    "with space",
    "new\nline",
    "semi;colon $(rm -rf)",
    "..json",
    "-rf",
    "x" * 255,
    "ümläut",
    "queue.db",
    "a.why",
]


def test_unusual_file_names_are_accepted_and_hidden_files_ignored(store: SpoolStore, path: Path) -> None:
    names = [*UNUSUAL_NAMES, os.fsdecode(b"not-utf8-\xff")] if accepts_non_utf8_names(path) else UNUSUAL_NAMES
    for n, name in enumerate(names):
        put_file(path, name, json.dumps({"job": "send", "queue": Q, "id": f"a{n}"}))
    put_file(path, "bad name\n", "{")
    put_file(path, ".hidden", '{"job":"send","queue":"mail","id":"hidden"}')
    found = ingest(store)
    seen = [name for name in names if not name.startswith(".")]
    assert found == Ingested(len(seen), len(seen), 1)
    assert sorted(job_ids(store)) == sorted(f"a{n}" for n, name in enumerate(names) if name in seen)
    assert list(rejection_reasons(path)) == ["bad_name_"]


def test_unknown_file_in_the_work_directory_is_rejected(store: SpoolStore, path: Path) -> None:
    """Only the drain puts files there, under names that serve as idempotency keys."""
    (path / "inbox" / "work" / "job.json").write_text('{"job":"send"}')
    assert ingest(store) == Ingested(0, 0, 1)
    assert (path / "inbox" / "bad" / "job.json").exists()


def test_drop_refuses_an_invalid_queue_name(path: Path) -> None:
    with pytest.raises(ConfigError, match="is not a valid queue name"):
        drop(path, [("a/b", a_job())])


def test_census_of_a_missing_spool_is_empty_and_creates_nothing(tmp_path: Path) -> None:
    assert inbox.census(tmp_path / "none") == inbox.Census(0, 0, 0)
    assert not (tmp_path / "none").exists()
