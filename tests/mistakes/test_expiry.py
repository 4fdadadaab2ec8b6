"""A job that will expire before it is due causes a warning."""

from datetime import UTC, datetime, timedelta

import pytest

from batchq import App


@pytest.mark.parametrize(("due_h", "warnings"), [(1, 0), (24, 1)])
@pytest.mark.parametrize("dated", ["due time", "deadline"])
def test_job_is_accepted_and_one_warning_is_logged(caplog, dated, due_h, warnings):
    now, delay, life = datetime.now(UTC), timedelta(hours=due_h), timedelta(hours=2)
    with App("memory:") as app:
        for _ in range(2):
            if dated == "due time":
                ref = app.call("remind").options(expires=life).enqueue_at(now + delay)
            else:
                ref = app.call("remind").options(expires=now + life).enqueue_in(delay)
            assert ref.created
    assert caplog.text.count("expires_before_due") == warnings
