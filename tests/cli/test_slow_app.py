"""On-call commands do not import an app whose running pool has told them what they need."""

import subprocess
import sys
from types import SimpleNamespace

import pytest

from batchq import App
from batchq.cli.outbox import may_have_outbox
from batchq.features import outbox
from batchq.features.tasks import describe_features
from tests.support.pools import on_spool

pytestmark = pytest.mark.cold

SOURCE = """
with open("imports", "a") as file:
    file.write("x")

@app.job(rate="10/s")
def embed(): ...
"""


@on_spool
def test_commands_import_the_app_only_for_what_its_pool_does_not_know(rig):
    def imports(*args):
        before = (rig.folder / "imports").read_text()
        command, env = [sys.executable, "-m", "batchq", *args], rig.env(BATCHQ_APP="app:app")
        subprocess.run(command, cwd=rig.folder, env=env, check=True)
        return (rig.folder / "imports").read_text() != before

    rig.app(SOURCE)
    pool = rig.start()
    rig.until(rig.store.masters, "the pool has published its status")
    assert not imports("status")
    assert not imports("limits", "set", "default", "embed", "--rate", "1/s")
    assert not imports("limits", "reset", "default", "embed")
    rig.app(SOURCE + "@app.job\ndef added(): ...")
    assert imports("limits", "set", "default", "added", "--rate", "1/s")
    assert pool.stop() == 0
    assert imports("status")


PLAIN = {"app": "shop:app", "has_jobs_elsewhere": False}


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        ([], True),
        ([PLAIN], False),
        ([PLAIN, PLAIN | {"has_jobs_elsewhere": True}], True),
        ([PLAIN | {"app": "other:app"}], True),
        ([{"state": "running"}], True),
    ],
    ids=["no pool", "no outbox", "one pool has an outbox", "another app", "an older release"],
)
def test_outbox_is_ruled_out_only_by_every_pool_of_the_same_app(reports, expected):
    with App("memory:", app="shop:app") as app:
        for number, report in enumerate(reports):
            app.store.publish(f"master-{number}", report, 600_000)
        assert may_have_outbox(app) is expected


def test_pool_reports_an_outbox_and_a_source_that_it_does_not_relay():
    with App("memory:") as with_outbox, App("memory:") as with_source:
        outbox.sources[with_outbox.producer] = lambda: [SimpleNamespace(database="default")]
        with_source.registry.sources = [SimpleNamespace(name="lists", is_relayed=False)]
        assert describe_features(with_outbox.producer).has_jobs_elsewhere
        assert describe_features(with_source.producer).has_jobs_elsewhere
