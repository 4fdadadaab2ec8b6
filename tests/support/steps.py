"""Jobs with durable steps, for the tests of the tools."""

from contextlib import suppress

from batchq import Dead, current_job, fixed

#: The year of the due time of a job that waits without a timeout.
NEVER = r"2039-|\b219\d{10}\b|\b\d{4}d\d*h?\b"


def add_handlers(app, calls):
    def note(value):
        calls.append(value)
        return value

    def decline(text):
        raise ValueError(text)

    @app.job(name="order")
    def order(value="x", signal="approval", timeout=None):
        job = current_job()
        job.step("charge", note, value)
        with suppress(ValueError):
            job.step("notify", decline, f"declined {value}")
        job.step("ship", note, job.wait_for(signal, timeout=timeout))

    @app.job(name="nap", backoff=fixed(60))
    def nap(name):
        """Fails once, and then sleeps."""
        job = current_job()
        if name not in calls:
            note(name)
            raise ValueError("flaky")
        job.sleep("cooling off", 86400)
        job.step("wake", note, "woke")

    @app.job(name="doomed")
    def doomed(names):
        for name in names:
            current_job().step(name, note, name)
        raise Dead("no")

    app.order, app.nap, app.doomed = order, nap, doomed
