"""Bytes, NaN, infinity, big integers and arrays as arguments, results and step values, with and without blobs."""

import math
import os
import sys
from dataclasses import dataclass
from datetime import date
from importlib import import_module
from typing import Any

import pydantic
import pytest

from batchq import App, ConfigError, State, current_job
from batchq.admin.blobs import old_blobs, unused_blobs
from batchq.core.formats.tagged import _is_standard
from batchq.core.handlers.options import JobOptions
from batchq.core.jobs.envelope import parse_envelope
from batchq.core.reporting.masked_jobs import mask_job
from batchq.job import NewJob
from batchq.spool.inbox_format import parse_file
from tests.support.dependencies import require

LARGE = bytes(range(256)) * 400
LOOKALIKE = {"$batchq": "float", "data": "nan"}
VALUES = [b"\0\xff", LARGE, math.nan, -math.inf, 2**64, -(10**4000), [LOOKALIKE, {"a": math.inf}], LOOKALIKE]
every_value = pytest.mark.parametrize("value", VALUES, ids=lambda value: repr(value)[:20])


@dataclass
class Scan:
    day: date
    content: bytes
    extra: dict[str, Any]


class Reading(pydantic.BaseModel):
    level: float
    count: int


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "blobs").mkdir()
    return tmp_path / "blobs"


@pytest.fixture
def app(folder):
    return App("memory:", blobs=folder)


@pytest.fixture
def harness(app):
    with app.testing() as harness:
        yield harness


@pytest.fixture
def np():
    require("numpy")
    return import_module("numpy")


def echo(app, annotation=None, **options):
    def work(value):
        return value

    work.__annotations__ = {"value": annotation, "return": annotation} if annotation else {}
    return app.job(result=True, **options)(work)


def test_values_arrive_unchanged_on_every_store(app, jobs):
    work = echo(app)
    assert repr([work.enqueue(value).result() for value in VALUES]) == repr(VALUES)
    assert repr(work.enqueue(value=VALUES).result()) == repr(VALUES)


@every_value
@pytest.mark.parametrize("annotation", [dict, str, Any])
def test_annotation_does_not_change_them(app, harness, value, annotation):
    assert repr(echo(app, annotation).enqueue({"a": value}).result()) == repr({"a": value})


@pytest.mark.parametrize("has_blobs", [False, True])
@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (tuple[float, int], (math.nan, 2**70)),
        (Scan, Scan(date(2030, 1, 1), b"x", {"a": math.inf, "b": LOOKALIKE})),
        (Scan, Scan(date(2030, 1, 1), b"x", LOOKALIKE)),
        (Reading, Reading(level=math.nan, count=2**70)),
        (dict[str, Any], {"a": b"x"}),
    ],
)
def test_they_can_be_parts_of_annotated_types(folder, has_blobs, annotation, value):
    app = App(blobs=folder if has_blobs else None)
    with app.testing():
        assert repr(echo(app, annotation).enqueue(value).result()) == repr(value)


def test_annotated_bytes_without_blobs_keep_their_stored_form():
    app = App()
    with app.testing():
        job = echo(app, bytes).enqueue(b"abc").get()
    assert (job.args, job.typed) == (["YWJj"], (0,))


def test_arrays_keep_their_type_and_shape(app, harness, np):
    from numpy.typing import NDArray

    @dataclass
    class Image:
        pixels: NDArray[np.float64]

    grid = np.arange(20_000.0).reshape(100, 200)
    arrays = [grid, grid.T, grid[::2, 1], grid[:0], np.array(1.5), np.array(["é", "ab"]), grid.astype(">i2") > 3]
    arrays += [np.array(["2030-01-01"], "M8[D]"), np.array([math.nan, 1j]), grid.astype(">i2")]
    for sent, received in zip(arrays, echo(app).enqueue(arrays).result(), strict=True):
        np.testing.assert_array_equal(received, sent, strict=True)
        assert received.flags.writeable
    image = echo(app, Image, name="typed", validate=True).enqueue(Image(grid)).result()
    np.testing.assert_array_equal(image.pixels, grid, strict=True)


def test_payload_does_not_import_numpy(app, harness, np, monkeypatch):
    ref = echo(app).enqueue(np.zeros(2))
    monkeypatch.delitem(sys.modules, "numpy")
    harness.run_pending()
    assert "numpy" not in sys.modules
    assert (ref.status(), ref.get().attempt) == (State.DELAYED, 0)
    assert "import numpy" in ref.get().errors[0]["error"]


def test_parts_of_a_large_value_share_one_file(app, harness, folder):
    parts = [bytes([n]) * 1000 for n in range(100)]
    ref = echo(app).enqueue(parts)
    assert [file.stat().st_size for file in folder.iterdir()] == [100_000]
    assert ref.result() == parts


@pytest.mark.parametrize("kind", ["sync", "async", "batch", "limited"])
def test_missing_blob_fails_only_the_attempt(app, harness, folder, kind):
    seen = []

    async def awork(value):
        seen.append(value)

    function = {"async": awork, "batch": lambda jobs: seen.extend(job.args[0] for job in jobs)}
    options = {"batch": {"batch": 5}, "limited": {"limit": 1, "key": lambda value: value[:1]}}.get(kind, {})
    work = app.job(name="work", dead_on=OSError, **options)(function.get(kind, lambda value: seen.append(value)))
    ref, _ = work.enqueue(LARGE), work.enqueue(b"small")
    away = folder.rename(folder.with_name("away"))
    harness.run_pending()
    assert (seen, ref.status()) == ([b"small"], State.DELAYED)
    assert "Cannot read the blob" in ref.get().errors[0]["error"]
    away.rename(folder)
    harness.run_for(60)
    assert seen == [b"small", LARGE]


def test_blob_is_read_when_its_handler_is_called(app, harness, folder):
    """Prefetched jobs must not hold their values."""
    work = app.job(name="work")(lambda value: [file.unlink() for file in folder.iterdir()] and None)
    _, second = work.enqueue(LARGE), work.enqueue(LARGE)
    harness.run_pending()
    assert second.status() is State.DELAYED


def test_failed_write_of_a_result_is_retried(app, harness, folder):
    ref = app.job(name="make", result=True)(lambda: LARGE).enqueue()
    folder.rmdir()
    with pytest.raises(OSError, match="Cannot write to the blobs folder"):
        echo(app).enqueue(LARGE)
    harness.run_pending()
    assert ref.status() is State.DELAYED
    folder.mkdir()
    assert ref.result() == LARGE


@pytest.mark.parametrize("name", ["../secret", "link", "a" * 32 + ".blob/../../secret", "a" * 32 + ".blob"])
def test_name_cannot_lead_outside_the_folder(app, harness, folder, name):
    (secret := folder.parent / "secret").write_bytes(b"secret")
    for link in ("link", "a" * 32 + ".blob"):
        (folder / link).symlink_to(secret)
    seen = []
    app.job(name="work")(lambda value: seen.append(value))
    tag = {"$batchq": "bytes", "size": 6, "offset": 0, "blob": name}
    envelope = {"job": "work", "args": [tag], "typed": ["+args[0]"]}
    queue, job = parse_envelope(envelope, JobOptions(), now_ms=0, max_payload=999)
    app.producer.send(queue, [job])
    harness.run_pending()
    assert (seen, app.get(job.id).state) == ([], State.DELAYED)


def test_older_workers_do_not_know_the_name_of_a_tagged_job(app, harness):
    work = echo(app)
    job = work._new_job((math.nan,), {}, None)
    [spooled] = parse_file(job.row, "file", 0)
    exported = parse_envelope(work.enqueue(math.nan).get().as_dict(), JobOptions(), now_ms=0, max_payload=999)[1]
    for one in (job, spooled.job, exported):
        assert b'"job":"work!tagged",' in one.row
        app.producer.send("default", [NewJob(job_id := os.urandom(4).hex(), one.row)])
        assert math.isnan(app.ref(job_id).result())
    assert b"!tagged" not in work._new_job((LOOKALIKE,), {}, None).row


def test_workflow_passes_tagged_and_plain_results_together(app, jobs):
    work, seen = echo(app), []
    show = app.job(name="show")(lambda values: seen.append(values))
    with app.workflow() as flow:
        steps = [flow.add(work, value) for value in VALUES]
        flow.add(show, {"$batchq": steps})
    flow.wait()
    assert repr(seen) == repr([{"$batchq": VALUES}])
    assert repr([step.result() for step in steps]) == repr(VALUES)


def test_step_values_are_replayed_and_a_missing_blob_cannot_be_caught(app, jobs, folder):
    calls = []

    @app.job(result=True)
    def work():
        job = current_job()
        try:
            values = job.step("load", lambda: calls.append("load") or VALUES)
        except OSError:
            return job.step("refund", calls.append, "refund")
        job.sleep("rest", 10)
        return values

    ref = work.enqueue()
    jobs.run_pending()
    away = folder.rename(folder.with_name("away"))
    jobs.run_for(11)
    away.rename(folder)
    assert repr(ref.result()) == repr(VALUES)
    assert calls == ["load"]


def test_map_deletes_its_files(app, harness, folder):
    work = echo(app)
    assert list(work.map([LARGE] * 5)) == [LARGE] * 5
    assert list(folder.iterdir()) == []


TEXT = "é" * (1 << 20)
TOO_LARGE = [TEXT, {"text": TEXT, "not a tag": LOOKALIKE}, [TEXT, LARGE, math.inf, LOOKALIKE]]


@pytest.mark.gate
def test_any_value_that_is_too_large_goes_to_a_blob(app, jobs, folder):
    work = echo(app)
    for value in TOO_LARGE:
        assert work.enqueue(value).result() == work.enqueue(value=value).result() == value
    scan = Scan(date(2030, 1, 2), LARGE, {"text": TEXT})
    assert echo(app, Scan, name="typed").enqueue(scan).result() == scan
    assert unused_blobs(app.store, old_blobs(folder, -1000)) == {}


def test_only_what_does_not_fit_goes_to_a_blob(app, harness, folder):
    assert echo(app).enqueue("x" * 60_000).result() == "x" * 60_000
    assert not os.listdir(folder)
    lengths = app.job(name="lengths", result=True)(lambda *texts: list(map(len, texts)))
    ref = lengths.enqueue("a" * 500_000, "b" * 900_000, "c")
    assert mask_job(ref.get()).args[1:] == ["<json, 878.9 KiB>", "c"]
    assert (ref.result(), len(os.listdir(folder))) == ([500_000, 900_000, 1], 1)
    with pytest.raises(ConfigError, match="max_payload"):
        lengths.enqueue(TEXT, *["x" * 200] * 6000)
    assert len(os.listdir(folder)) == 1


@pytest.mark.gate
def test_large_text_keeps_the_policy_of_its_job(app, harness):
    work = echo(app).options(unique=True, expires=60)
    first = work.enqueue(TEXT)
    assert first.id == work.enqueue(TEXT).id != work.enqueue(TEXT + "x").id
    assert first.result() == TEXT


@pytest.mark.gate
def test_large_text_passes_through_steps_children_and_workflows(app, jobs):
    work = echo(app)

    @app.job(result=True, durable=True)
    def parent():
        job = current_job()
        text = job.step("load", lambda: TEXT)
        return job.invoke("echo", work, text)

    with app.workflow() as flow:
        last = flow.add(work, [flow.add(parent), flow.add(work, LOOKALIKE), flow.add(work, TEXT)])
    flow.wait()
    assert last.result() == [TEXT, LOOKALIKE, TEXT]


@pytest.mark.parametrize("name", ["<f1", "<f2"])
def test_array_type_whose_name_does_not_identify_it_is_refused(np, name):
    assert _is_standard(np.dtype("<f2"))
    assert not _is_standard(type("Extension", (), {"str": name})())


def test_unique_arguments_and_schedules_refuse_blobs(app, harness):
    work = echo(app)
    unique = work.options(unique=True)
    assert unique.enqueue(b"x").id == unique.enqueue(b"x").id != unique.enqueue(b"y").id
    with pytest.raises(TypeError, match="Pass a key"):
        unique.enqueue(LARGE)
    with pytest.raises(ConfigError, match="at most 32 KiB"):
        app.schedule(work, every=60, args=[LARGE])
    with pytest.raises(ConfigError, match="must fit max_payload"):
        app.schedule(work, every=60, args=[TEXT])


def test_edit_keeps_tags_in_their_argument(app, harness):
    @app.job(result=True, max_attempts=1)
    def work(value, extra=None):
        return [value, extra] if extra else 1 / 0

    ref = work.enqueue({"data": LARGE, "size": 1})
    harness.run_pending()
    [stored] = ref.get().args
    for edit in ({"args": [], "kwargs": {"value": stored, "extra": 1}}, {"args": [1, stored]}):
        with pytest.raises(ConfigError, match="cannot move"):
            app.requeue(ref.id, **edit)
    app.requeue(ref.id, args=[stored | {"size": 2}, "extra"])
    assert ref.result() == [{"data": LARGE, "size": 2}, "extra"]


def test_tools_show_summaries(app, harness, np):
    ref = echo(app).enqueue([np.zeros((512, 512)), b"abc", math.nan, LOOKALIKE])
    harness.run_pending()
    summary = ["<float64 (512, 512), 2 MiB>", "<bytes, 3 B>", "<nan>", LOOKALIKE]
    shown, [run] = mask_job(ref.get()), app.runs()
    assert [shown.args[0], shown.result, run.args[0], run.result] == [summary] * 4


def test_only_old_files_that_nothing_refers_to_are_unused(app, jobs, folder):
    work, drop = echo(app), app.job(name="drop")(lambda value: None)

    @app.job
    def sleeper():
        current_job().step("load", lambda: LARGE)
        current_job().sleep("rest", 100)

    drop.enqueue(LARGE)
    [unused] = os.listdir(folder)
    (folder / "notes.txt").touch()
    work.enqueue(LARGE), drop.enqueue_in(100, LARGE), sleeper.enqueue()
    with app.workflow() as flow:
        made = flow.add(app.job(name="make")(lambda: LARGE))
        flow.add(drop, LARGE).after(flow.add(drop.options(delay=100), made))
    jobs.run_pending()
    assert len(os.listdir(folder)) == 8
    assert unused_blobs(app.store, old_blobs(str(folder), 0)) == {unused: len(LARGE)}
    assert old_blobs(str(folder), 3_600_000) == {}


def test_a_result_in_a_blob_is_whole_in_the_table_of_results(tmp_path):
    (folder := tmp_path / "blobs").mkdir()
    app = App(blobs=folder)
    text = app.job(name="text", result=True)(lambda n: "x" * 100_000)
    (file := tmp_path / "numbers.csv").write_text("n\n1\n")
    with app.testing() as jobs:
        imported = app.import_file(file, text)
        jobs.run_pending()
        assert [row[-1] for row in imported.results().rows] == ["x" * 100_000]
        next(folder.iterdir()).unlink()
        with pytest.raises(ConfigError, match="BATCHQ_BLOBS"):
            list(imported.results().rows)
