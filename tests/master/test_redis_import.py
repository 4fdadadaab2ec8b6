"""redis-py is imported only for a Redis store, and then before the fork, so that workers share its memory."""

APP = """
import os
at_fork = []
os.register_at_fork(before=lambda: at_fork.append("redis" in sys.modules))

@app.job(max_attempts=1)
def report(path):
    app.enqueue("report", (path,), queue="other")
    with open(path, "w") as file:
        print(at_fork[-1], "redis" in sys.modules, file=file)
"""


def test_redis_py_is_imported_before_the_fork_or_never(rig, tmp_path):
    rig.app(APP)
    rig.enqueue("report", str(tmp_path / "report"))
    pool = rig.run_burst("-q", "default")
    assert rig.stats().counts["dead"] == 0, pool.log()
    assert (tmp_path / "report").read_text().split() == [str(rig.url.startswith("redis"))] * 2
