"""Reading and waiting for job results."""

import threading
from typing import Any

import pytest

from batchq.app import App
from batchq.client.refs import JobDead, ResultGone
from batchq.core.formats.states import State
from batchq.core.util.clock import SYSTEM
from batchq.errors import Dead
from tests.app.helpers import RecordingStore, complete_one, last_row
from tests.support.waiting import DEADLINE_S


def test_result_can_be_read_repeatedly(app: App, recorder: RecordingStore) -> None:
    ref = app.job(name="h", result=True)(print).enqueue()
    complete_one(recorder, "default", result=b'{"n":[1,null]}', keep_ms=1000)
    assert ref.result(timeout=1) == {"n": [1, None]}
    assert ref.result(timeout=0) == {"n": [1, None]}
    assert ref.status() is State.COMPLETED


def test_result_waits_until_the_job_completes(app: App, recorder: RecordingStore) -> None:
    ref = app.job(name="h", result=True)(print).enqueue()
    worker = threading.Thread(target=complete_one, args=(recorder, "default"), kwargs={"result": b"7", "keep_ms": 1000})
    polls = 0
    get = recorder.get

    def counting_get(queue: str, job_id: str) -> Any:
        nonlocal polls
        polls += 1
        if polls == 3:
            worker.start()
            worker.join()
        return get(queue, job_id)

    recorder.get = counting_get  # type: ignore[method-assign]
    assert ref.result(timeout=DEADLINE_S) == 7
    assert polls >= 3


def test_result_timeout_names_the_job_and_its_state(app: App) -> None:
    ref = app.job(name="h", result=True)(print).enqueue()
    started = SYSTEM.monotonic()
    with pytest.raises(TimeoutError, match=f"job {ref.id}: no result within 0.05 s; it is pending"):
        ref.result(timeout=0.05)
    assert SYSTEM.monotonic() - started >= 0.05


def test_result_that_is_not_stored_raises_result_gone(app: App, deliver: Any, recorder: RecordingStore) -> None:
    with pytest.raises(ResultGone, match=r"@app\.job\(result=True\)"):
        deliver.enqueue("u").result()
    by_name = app.enqueue("elsewhere")
    complete_one(recorder, "default")
    with pytest.raises(ResultGone, match="not found in queue"):
        by_name.result()
    assert by_name.status() is None
    assert by_name.get() is None


def test_result_option_of_a_call_overrides_the_handler(deliver: Any, recorder: RecordingStore) -> None:
    ref = deliver.options(result=True).enqueue("u")
    assert last_row(recorder)["keep"] == 3_600_000
    complete_one(recorder, "webhooks", result=b"1", keep_ms=3_600_000)
    assert ref.result() == 1
    deliver.options(result=False).enqueue("u")
    assert last_row(recorder)["keep"] == 0


def test_result_of_a_dead_job_raises_job_dead() -> None:
    app = App("memory:")

    @app.job(result=True)
    def doomed() -> None:
        raise Dead("no such customer")

    with app.testing() as jobs:
        ref = doomed.enqueue()
        jobs.run_pending()
        with pytest.raises(JobDead) as caught:
            ref.result(timeout=1)
    assert caught.value.reason == "buried"
    assert caught.value.error == "no such customer"
    assert "no such customer" in str(caught.value)
    assert caught.value.job.id == ref.id
