"""Objects that a release has pickled, for example in an application's cache, load in the current code.

An instance has only the fields that its class had in that release.
"""

import pytest

from .deployment import RELEASES, Deployment, has_commit

#: Defines `values`, with names that every release has.
VALUES = """
import pickle
from pathlib import Path
import batchq
from batchq.selection import Selection
values = [
    batchq.Limit(rate="5/s", limit=2), batchq.Breaker(failures=3), batchq.exponential(2, cap=60),
    batchq.State.DEAD, batchq.Word.OK, Selection, batchq.JobDead, batchq.BatchStats, batchq.current_job,
]
"""
DUMP = """
app = batchq.App()
with app.batch("nightly"):
    job = app.enqueue("record", ["a"], job_id="one").get()
Path("objects").write_bytes(pickle.dumps([values, job, list(app.batches()), batchq.ResultGone("expired")]))
"""
LOAD = """
loaded, job, [batch], error = pickle.loads(Path("objects").read_bytes())
assert list(map(type, loaded)) == list(map(type, values))
limit, breaker, backoff, *others = loaded
assert (limit.rate, limit.limit, breaker.failures, backoff.cap_ms) == ("5/s", 2, 3, 60_000)
assert others == values[3:]
assert (type(job), job.id, job.state, list(job.args)) == (batchq.Job, "one", batchq.State.PENDING, ["a"])
assert (type(batch), batch.name, batch.total) == (batchq.BatchStats, "nightly", 1)
assert (type(error), str(error)) == (batchq.ResultGone, "expired")
print("loaded")
"""


@pytest.mark.slow_variants("304bdf9|8499bda|6c74185|e239c0e|adcb45b|83f77bb")
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.process
def test_released_pickles_load(tmp_path, release):
    if not has_commit(release):
        pytest.skip(f"needs git and a history that contains commit {release}")
    deployment = Deployment(tmp_path)
    deployment.install_commit(release)
    deployment.python("-c", VALUES + DUMP)
    deployment.use_current_code()
    assert deployment.python("-c", VALUES + LOAD) == "loaded\n"
