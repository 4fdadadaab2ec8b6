"""A job that will expire before it is due is refused."""

from datetime import UTC, datetime, timedelta

import pytest

from batchq import App, ConfigError


@pytest.mark.parametrize("dated", ["due time", "deadline"])
def test_job_is_accepted_only_if_it_is_due_before_its_deadline(dated):
    now, life = datetime.now(UTC), timedelta(hours=2)

    def enqueue(delay):
        if dated == "due time":
            return app.call("remind").options(expires=life).enqueue_at(now + delay)
        return app.call("remind").options(expires=now + life).enqueue_in(delay)

    with App("memory:") as app:
        accepted = enqueue(timedelta(hours=1))
        with pytest.raises(ConfigError, match="would expire before it is due"):
            enqueue(timedelta(hours=24))
        assert [job.id for job in app.jobs()] == [accepted.id]
