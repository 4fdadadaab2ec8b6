"""Jobs that wait for limits in `app.testing()` and in an eager app."""

from batchq import App, Limit


def an_app(settings=None, **options):
    app, ran = App(**settings or {}), []
    return app, app.job(name="send", **options)(lambda key: ran.append(key)), ran


def test_eager_app_skips_a_long_wait_for_a_rate():
    app, send, ran = an_app({"eager": True}, rate="1/7d")
    with app:
        send.enqueue("a")
        send.enqueue("b")
    assert ran == ["a", "b"]


def test_waiting_job_stays_delayed_until_the_test_changes_its_limit():
    app, send, ran = an_app()
    app.limit_queue("default", rate="1/d")
    with app.testing() as jobs:
        send.enqueue("a")
        waiting = send.enqueue("b")
        jobs.run_pending()
        jobs.advance("6m")
        assert waiting.status() == "delayed"
        app.limit_queue("default", rate="2/d")
        jobs.run_pending()
    assert ran == ["a", "b"]


def test_each_per_worker_limit_holds_for_each_of_its_keys():
    app, send, ran = an_app(concurrency=5, limits=[Limit("2/m", key=str, per_worker=True)])
    with app.testing() as jobs:
        send.enqueue_many([(key,) for key in "aaabbb"])
        jobs.run_pending()
    assert ran == list("aabb")
