"""The functions that bypass a named tuple's constructor must follow any change to its fields."""

from batchq.core.jobs.attempt import Prepared, prepare_plain
from batchq.features.imports.readers.rows import Row, new_row
from batchq.job import Claim, Completed, NewJob, completed_without_result, new_claim, new_job
from batchq.stores.redis.codec import options_of

CLAIM = Claim(queue="mail", id="a", token=3, row=b"{}")


def assert_same(built, constructed):
    assert type(built) is type(constructed)
    assert built == constructed


def test_new_job():
    expected = NewJob(id="a", row=b"{}", priority=5, delay_ms=6, fire_ms=7, given=True)
    assert_same(new_job("a", b"{}", 5, 6, 7, given=True), expected)
    assert_same(new_job("a", b"{}", 5, 6, 7, given=True, batch="b"), expected._replace(batch="b"))


def test_new_claim():
    assert_same(new_claim("mail", "a", 3, b"{}"), CLAIM)
    assert_same(new_claim("mail", "a", 3, b"{}", ready_ms=9), CLAIM._replace(ready_ms=9))


def test_completed_without_result():
    assert_same(completed_without_result(CLAIM), Completed(claim=CLAIM))


def test_prepare_plain():
    spec = object()
    job = prepare_plain(CLAIM, {"t": 9, "args": [1], "kwargs": {"b": 2}}, (spec, 5, 6, 7))
    options = {"max_attempts": 5, "timeout_ms": 6, "keep_ms": 7, "enqueued_ms": 9, "ready_ms": 9}
    assert_same(job, Prepared(claim=CLAIM, spec=spec, args=[1], kwargs={"b": 2}, scratch=job.scratch, **options))


def test_new_row():
    assert_same(new_row((4, ["x"], [b"x"])), Row(line=4, value=["x"], raw=[b"x"]))


def test_redis_gets_every_option_of_a_new_job():
    assert {"id", "row", *options_of(NewJob(*NewJob._fields))} == set(NewJob._fields)
