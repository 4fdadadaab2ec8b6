"""A dead callback can outlast its batch."""

import pytest

from batchq import App, Dead


@pytest.mark.parametrize("days", [1, 8])
@pytest.mark.parametrize("option", ["on_complete", "on_success"])
def test_requeued_callback_warns_only_if_its_batch_is_gone(caplog, option, days):
    app = App()

    @app.job(queue="rows")
    def load(): ...

    @app.job(queue="reports")
    def report(batch):
        raise Dead("no mail server")

    with app.testing(raises=False) as harness:
        with app.batch(**{option: report.options(queue="reports")}):
            load.enqueue()
        report.options(job_id="order.complete").enqueue({"id": "order"})
        harness.run_pending()
        harness.advance(days * 86_400)
        harness.run_pending()
        assert app.requeue([job.id for job in app.jobs(state="dead")]) == ["ok", "ok"]
    assert caplog.text.count("requeued_without_record") == caplog.text.count("of 1 requeued callback ") == (days > 7)
