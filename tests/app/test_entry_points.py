"""Delays, values, queue names and sizes are validated alike by the API and the commands."""

import datetime as dt
import decimal
import enum
import json
import math
import subprocess
import sys
import time
import uuid
from collections import defaultdict, namedtuple
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from batchq import App
from batchq.core.formats.states import State
from batchq.errors import ConfigError
from tests.app.helpers import APP, error_from
from tests.support.pool_commands import all_jobs, app_on, call, key, server_of
from tests.support.pools import on_redis
from tests.support.rig import Rig
from tests.support.servers import flavours, free_port
from tests.support.startup.sitecustomize import PATIENT_S
from tests.support.wallclock import WallClock

DAY_S = 86_400


def test_very_long_delays_start_no_job_and_leave_the_master_idle(rig: Rig) -> None:
    """The delays overflow 31 and 32 bits of milliseconds."""
    rig.app(APP)
    delays = (2147483.647, 2147483.648, 4294967.296, 25 * DAY_S, 400 * DAY_S)
    with app_on(rig) as app:
        jobs = [app.call("work").options(delay=delay).enqueue() for delay in delays]
    pool = rig.start(n=2)
    pool.until_asleep()
    assert call(rig, "cancel", *(job.id for job in jobs[:4])).ended(0)
    pool.until_asleep()
    assert (rig.stats().counts["delayed"], rig.ledger.starts()) == (1, [])
    assert pool.process.poll() is None
    assert pool.stop() == 0


def test_zero_negative_and_past_times_make_jobs_pending_without_a_master(rig: Rig) -> None:
    now = time.time()
    for args in (["--in", "0"], ["--in=-0"], ["--in=-60s"], ["--at", "1969-12-31T23:59:59Z"], []):
        call(rig, "enqueue", "work", *args).ended(0)
    with app_on(rig) as app:
        for delay in (0, 0.0, -0.0, -1, -60, -now, -(now + 1), -1e18, dt.timedelta(seconds=-1)):
            app.call("work").enqueue_in(delay)
        for at in (now - 0.001, 1e-6, 0, -1):
            app.call("work").enqueue_at(dt.datetime.fromtimestamp(at, dt.UTC))
        app.enqueue("work", delay=None)
    assert (rig.stats().counts["delayed"], rig.stats().counts["pending"]) == (0, 19)


#: Command-line text -> the equivalent API value.
INVALID_DELAYS: dict[str, object] = {
    "9223372036854775807": 2**63 - 1,
    "9223372036854775808": 2**63,
    "1e308": 1e308,
    "1e400": float("1e400"),
    "-inf": -math.inf,
    "nan": math.nan,
    "true": True,
    "1_000": "1_000",
    "0x10": "0x10",
    "\uff11\uff10": "\uff11\uff10",
    "": "",
}
#: The subset that is also tried on the command line.
CLI_DELAYS = ("9223372036854775808", "1e400", "nan", "true", "\uff11\uff10", "")


def test_invalid_delays_are_refused_and_the_valid_extremes_are_stored(redis_rig: Rig) -> None:
    rig = redis_rig
    with app_on(rig) as app:
        for text, value in INVALID_DELAYS.items():
            with pytest.raises((ConfigError, ValueError, TypeError)):
                app.call("work").enqueue_in(value)  # type: ignore[arg-type]
            if text in CLI_DELAYS:
                call(rig, "enqueue", "work", f"--in={text}").refused(2, "--in")
        assert server_of(rig).keys(f"{rig.prefix}:*") == []
        longest_s = 2199023255551 // 1000 - rig.store.now_ms() // 1000 - 3600
        ids = [app.call("work").enqueue_in(seconds).id for seconds in (1e-320, longest_s)]
    before = rig.store.now_ms()
    ids += [call(rig, "enqueue", "work", f"--in={text}").ended(0).out.strip() for text in ("10", f"{longest_s}s")]
    assert [rig.job(job).state for job in ids] == [State.PENDING, *[State.DELAYED] * 3]
    fires = [score / 4096 for _, score in server_of(rig).zrange(key(rig, "delayed"), 0, -1, withscores=True)]
    assert all(before < fire < 2**41 for fire in fires)
    assert before <= fires[0] - 10_000 <= rig.store.now_ms() + 1


PRODUCER = """
import sys
from app import app
for _ in range(3):
    print(app.call("work").options(delay=1).enqueue().id)
"""


@pytest.mark.slow_variants("--300")
@pytest.mark.parametrize("offset_s", [-300, 300])
def test_delays_use_the_store_clock_when_producer_and_pool_clocks_are_skewed(redis_rig: Rig, offset_s: int) -> None:
    rig = redis_rig
    rig.app(APP)
    (rig.folder / "producer.py").write_text(PRODUCER)
    producer_clock, pool_clock = WallClock(rig.folder, offset_s), WallClock(rig.folder, 120)
    before = rig.store.now_ms()
    env = rig.env(**producer_clock.env())
    ran = subprocess.run([sys.executable, "producer.py"], cwd=rig.folder, env=env, capture_output=True, text=True)
    after = rig.store.now_ms()
    assert ran.returncode == 0, ran
    ids = ran.stdout.split()
    assert all(before + 1000 <= rig.job(job).since_ms <= after + 1001 for job in ids)
    rig.start(n=2, **pool_clock.env())
    shown = json.dumps(call(rig, "status", "--json").ended(0).json)
    assert '": -' not in shown
    offset_ns = -time.monotonic_ns() + rig.store.now_ms() * 1_000_000
    rig.until_counts(done=3)
    for job in ids:
        started_ms = (rig.ledger.starts(job)[0].at_ns + offset_ns) / 1e6
        assert before + 1000 - 2 <= started_ms


NUMBERS = [
    2**53 - 1,
    2**53 + 1,
    2**63 - 1,
    2**63,
    2**64 - 1,
    2**64,
    10**40,
    -(2**63),
    -(2**63) - 1,
    0.1 + 0.2,
    -0.0,
    1e308,
    0,
]
TEXTS = ['"nan"', '"\\u2028\\u0000"', "[[], {}, [[]], null, true, false]", '{"a": {"": 1}, "é": "\\ud83d\\ude00"}']
INVALID_JSON = ["NaN", "[Infinity]", "[[-Infinity]]", "1e999", '"\\ud800"', '{"a": 1, "a": 2}']


def send(rig: Rig, entry_point: str, texts: list[str]) -> list[str | None]:
    """Enqueue `echo` with each JSON value and return the job ids, with None for each refused value."""
    if entry_point == "import":
        (rig.folder / "values.ndjson").write_text("".join(f'{{"value": {text}}}\n' for text in texts))
        ran = call(rig, "import", "values.ndjson", "--job", "echo", "--json")
        lines = (rig.folder / "values.ndjson.rejects.ndjson").read_text().splitlines()
        rejected = {json.loads(line)["line"] for line in lines}
        assert (ran.code, ran.lines[-1]["rejected"]) == (1, len(rejected)), ran
        ids = iter(job.id for job in all_jobs(rig, State.PENDING))
        return [None if n in rejected else next(ids) for n in range(1, len(texts) + 1)]
    sent: list[str | None] = []
    with app_on(rig) as app:
        for text in texts:
            if entry_point == "api":
                made: list[str] = []
                message = error_from(
                    lambda text=text, made=made: made.append(app.enqueue("echo", [json.loads(text)]).id),  # type: ignore[misc]
                    *(ValueError, TypeError),
                )
                assert made or (message and "args[0]" in message), message
                sent += made or [None]
            else:
                ran = call(rig, "enqueue", "echo", "--args", "-", stdin=f"[{text}]")
                assert ran.code in (0, 2), ran
                assert (ran.out == "") == (ran.code == 2), ran
                sent.append(ran.out.strip() or None)
    return sent


@on_redis
@pytest.mark.parametrize("entry_point", ["api", "command line", "import"])
def test_values_reach_the_handler_unchanged_or_are_refused(rig: Rig, entry_point: str) -> None:
    rig.app(APP)
    numbers = NUMBERS if entry_point != "command line" else NUMBERS[1:6]
    bad = INVALID_JSON if entry_point != "command line" else INVALID_JSON[1::2]
    texts = [json.dumps(number) for number in numbers] + TEXTS[:: 1 if entry_point != "command line" else 3] + bad
    sent = list(zip(send(rig, entry_point, texts), texts, strict=True))
    refused = {text for job, text in sent if job is None}
    expected = {json.dumps(number) for number in numbers if isinstance(number, int) and not -(2**63) <= number < 2**64}
    # From Python, NaN, infinity and big integers are sent with tags, and a dict has no duplicate key.
    assert refused == ({'"\\ud800"'} if entry_point == "api" else expected | set(bad))
    rig.run_burst(n=2)
    for job, text in sent:
        assert job is None or (rig.folder / f"echo-{job}").read_text() == repr(json.loads(text)), text


class Colour(enum.Enum):
    RED = "red"


class Number(enum.IntEnum):
    ONE = 1


class Int(int):
    pass


@dataclass
class Point:
    x: int = 1


Pair = namedtuple("Pair", "a b")

NON_JSON_VALUES: dict[str, object] = {
    "int key": {1: "a"},
    "None key": {None: "a"},
    "tuple key": {(1, 2): "a"},
    "two keys that would merge": {"1": "a", 1: "b"},
    "tuple": (1, 2),
    "named tuple": Pair(1, 2),
    "set": {1},
    "frozenset": frozenset({1}),
    "naive datetime": dt.datetime(2026, 1, 1),
    "aware datetime": dt.datetime(2026, 1, 1, tzinfo=dt.UTC),
    "date": dt.date(2026, 1, 1),
    "time": dt.time(1, 2),
    "timedelta": dt.timedelta(1),
    "Decimal": decimal.Decimal("1.10"),
    "bytearray": bytearray(b"x"),
    "memoryview": memoryview(b"x"),
    "UUID": uuid.UUID(int=1),
    "Enum": Colour.RED,
    "int subclass": Int(1),
    "defaultdict": defaultdict(list),
    "dataclass": Point(),
    "generator": (n for n in range(3)),
    "object": object(),
    "function": len,
    "complex": 1j,
    "path": Path("/tmp"),
    "lone surrogate": "\udcff",
    "range": range(3),
}


@on_redis
@pytest.mark.parametrize("where", ["argument", "inside", "keyword"])
def test_non_json_types_are_refused_and_nothing_is_stored(rig: Rig, where: str) -> None:
    with app_on(rig) as app:
        handler = app.call("work")
        before = rig.stats().totals["enqueued"]
        keys = set(server_of(rig).keys(f"{rig.prefix}:*"))
        for name, value in NON_JSON_VALUES.items():
            inside = {"list": [0, {"deep": value}]} if where == "inside" else value
            args, kwargs = ((), {"key": inside}) if where == "keyword" else ((inside,), {})
            with pytest.raises((TypeError, ValueError), match=r"args\[0\]|key") as one:
                handler.enqueue(*args, **kwargs)
            with pytest.raises(type(one.value)) as many:
                handler.enqueue_many([args or kwargs])
            assert str(one.value) == str(many.value), name
        assert rig.stats().totals["enqueued"] == before
        assert set(server_of(rig).keys(f"{rig.prefix}:*")) == keys
        assert rig.job(app.enqueue("echo", [[Number.ONE]]).id).args == [[1]]


@pytest.mark.parametrize("opening", ["[", pytest.param('{"a":', marks=pytest.mark.slow)])
def test_every_entry_point_has_the_same_nesting_limit(redis_rig: Rig, opening: str) -> None:
    rig = redis_rig
    closing = {"[": "]", '{"a":': "}"}[opening]
    rig.app(APP)
    accepted_depths: dict[str, list[int]] = {"api": [], "command line": [], "import": []}
    # The deepest accepted, the first refused, and a depth that would overflow the stack.
    depths = (252, 253, 100_000)
    for depth in depths:
        text = opening * depth + "1" + closing * depth
        value: object = 1
        for _ in range(depth):
            value = [value] if opening == "[" else {"a": value}
        with app_on(rig) as app:
            message = error_from(lambda value=value: app.enqueue("echo", [value]), ValueError)  # type: ignore[misc]
            assert message is None or "levels" in message
            accepted_depths["api"] += [depth] if message is None else []
        while isinstance(value, list | dict) and value:  # Python recurses when it frees a deep value.
            value = value.pop() if isinstance(value, list) else value.pop("a")
        ran = call(rig, "enqueue", "echo", "--args", "-", stdin=f"[{text}]")
        assert ran.code in (0, 2), (depth, ran)
        accepted_depths["command line"] += [depth] if ran.code == 0 else []
        (rig.folder / "deep.ndjson").write_text(f'{{"value": {text}}}\n')
        ran = call(rig, "import", "deep.ndjson", "--job", "echo", "--restart")
        assert ran.code in (0, 1), (depth, ran)
        accepted_depths["import"] += [depth] if ran.code == 0 else []
    assert accepted_depths["api"] == accepted_depths["command line"] == accepted_depths["import"] == [252]
    rig.run_burst(n=2)
    assert rig.stats().totals["completed"] == 3


QUEUES = {
    "a": True,
    "a" * 64: True,
    "A.b-c_9": True,
    "a" * 65: False,
    "a" * 255: False,
    "a" * 100_000: False,
    "": False,
    "with space": False,
    "trailing ": False,
    "a:b": False,
    "a{b}": False,
    "\u00e9": False,
    ".dot": False,
    "../x": False,
    "a/b": False,
    "*": False,
    "new\nline": False,
}


#: The subset that is also tried on the command line.
CLI_QUEUES = ("a" * 64, "A.b-c_9", "a" * 65, "", "../x")


@pytest.mark.parametrize(("rig", "up"), [("spool", True), (flavours()[0], False)], indirect=["rig"])
def test_every_entry_point_validates_queue_names_alike_even_during_an_outage(rig: Rig, up: bool) -> None:
    rig.app(APP)
    outage_env = (
        {}
        if up
        else {
            "BATCHQ_URL": f"redis://127.0.0.1:{free_port()}/0",
            "BATCHQ_FALLBACK_EPHEMERAL": "1",
            "BATCHQ_ENQUEUE_TIMEOUT": "50ms",
        }
    )
    url = rig.url if up else outage_env["BATCHQ_URL"]
    (rig.folder / "one.ndjson").write_text('{"n": 1}\n')
    with App(
        url,
        prefix=rig.prefix,
        spool=str(rig.folder / "fallback"),
        fallback_ephemeral=True,
        enqueue_timeout=PATIENT_S if up else 0.05,
    ) as app:
        for name, good in QUEUES.items():
            message = error_from(lambda name=name: app.enqueue("work", queue=name), ConfigError)  # type: ignore[misc]
            assert (message is None) == good, name
            assert good or (message and "queue" in message)
            if len(name) > 10_000 or name not in CLI_QUEUES:
                continue  # Too long for a command line, or not in the sample.
            ran = call(rig, "enqueue", "work", f"--queue={name}", **outage_env)
            assert ran.code == (0 if good else 2), (name, ran)
            if up:
                ran = call(rig, "import", "one.ndjson", "--job", "work", f"--queue={name}", "--restart")
                assert ran.code == (0 if good else 2), (name, ran)
            if not good and up:
                ran = call(rig, "start", "app:app", f"--queues={name}", "-n", "1", "--burst")
                assert ran.code == 2, (name, ran)
    good = [name for name, valid in QUEUES.items() if valid]
    if up:
        shown = call(rig, "status", "--json").ended(0).json["queues"]
        assert {name: one["counts"]["pending"] for name, one in shown.items()} == {
            name: 3 if name in CLI_QUEUES else 1 for name in good
        }
        rig.run_burst(*(arg for name in good for arg in ("-q", name)))
    else:
        call(rig, "spool", "forward", "--all", BATCHQ_FALLBACK_EPHEMERAL="1").ended(0)
        rig.run_burst(*(arg for name in good for arg in ("-q", name)))
    assert len(rig.ledger.ends()) == sum((3 if up else 2) if name in CLI_QUEUES else 1 for name in good)


@on_redis
def test_oversized_payloads_and_results_are_refused_without_affecting_the_pool(rig: Rig) -> None:
    rig.app(APP)
    pool = rig.start(n=3)
    rss = psutil.Process(pool.pid).memory_info().rss
    text = "x" * (64 << 20)
    with app_on(rig) as app:
        with pytest.raises(ConfigError, match="max_payload"):
            app.enqueue("work", [text])
        results = [app.enqueue("large", [size], result=True) for size in (1000, 60_000, 70_000, 64 << 20)]
        fits = app.enqueue("work", ["x" * ((1 << 20) - 200)])
        small = rig.enqueue("work")
        rig.until_started(small)
        ran = call(rig, "enqueue", "work", "--args", "-", stdin='["' + text + '"]')
        assert (ran.code, ran.err.count("\n"), "max_payload" in ran.err) == (2, 1, True)
        rig.until_counts(dead=2, done=4)
        assert [rig.job(ref.id).state for ref in results] == [State.COMPLETED] * 2 + [State.DEAD] * 2
        assert "result_max" in rig.job(results[3].id).errors[0]["error"]
        assert rig.ledger.ends(fits.id)
    assert psutil.Process(pool.pid).memory_info().rss - rss < 20 << 20
    assert pool.stop() == 0
