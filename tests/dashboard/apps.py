"""An app with jobs that succeed, fail, wait for a rate limit and extend a workflow."""

from batchq import App, Dead, current_job, fixed


def make_app():
    app = App("memory:")

    @app.job(name="echo", result=True)
    def echo(value=None):
        current_job().progress(1, 2, str(value)[:100])
        return value

    @app.job(name="die")
    def die(text, padding=""):
        raise Dead(text)

    @app.job(name="fail", max_attempts=2, backoff=fixed(60))
    def fail(text):
        raise ValueError(text)

    @app.job(name="limited", rate="1/h", key=lambda key: key)
    def limited(key):
        pass

    @app.job(name="spread")
    def spread(count):
        return [app.current_workflow().add(echo, number) for number in range(count)]

    app.echo, app.die, app.fail, app.limited, app.spread = echo, die, fail, limited, spread
    app.schedule(echo, cron="0 6 29 2 *", name="leap-day")
    return app
