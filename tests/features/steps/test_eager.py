"""Durable steps with the `eager` setting."""

from batchq import App, current_job


def test_job_that_waits_without_a_timeout_continues_when_it_is_signalled(calls, note):
    with App("memory:", eager=True) as app:

        @app.job
        def approve():
            job = current_job()
            job.sleep("cooling off", 86400)
            job.step("ship", note, job.wait_for("approval"))

        ref = approve.enqueue()
        assert (ref.get().waits_for, calls) == (("approval",), [])
        ref.signal("approval", "yes")
        assert calls == ["yes"]


def test_parent_of_a_child_that_waits_without_a_timeout_stays_suspended(calls, note):
    with App("memory:", eager=True) as app:
        child = app.job(name="child", durable=True)(lambda: current_job().wait_for("approval"))
        app.job(name="parent", durable=True)(lambda: note(current_job().invoke("approve", child))).enqueue()
        [waiting] = app.jobs(job="child")
        app.ref(waiting.id).signal("approval", "yes")
        assert calls == ["yes"]
