"""examples/document_pipeline keeps to its quota and loses no document, through killed workers and a deployment."""

import contextlib
import json
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import psutil
import pytest

from batchq import App
from tests.support.cluster import cluster  # noqa: F401
from tests.support.program import Program
from tests.support.servers import die_with_parent, flavours, free_port
from tests.support.waiting import until

pytestmark = pytest.mark.process

EXAMPLE = Path(__file__).resolve().parents[3] / "examples" / "document_pipeline"
CHARGE = '    await job.astep("charge", record, "/charge")\n'
SCAN = 'await job.astep("scan", record, "/scan")\n'


@contextlib.contextmanager
def running(site, *args, **options):
    command = [sys.executable, *args]
    with subprocess.Popen(command, cwd=site.folder, env=site.env, preexec_fn=die_with_parent, **options) as process:
        try:
            yield process
        finally:
            process.terminate()


@pytest.fixture(
    params=["redis", pytest.param("spool", marks=pytest.mark.slow), pytest.param("cluster", marks=pytest.mark.slow)]
)
def store(request, servers, prefix, tmp_path):
    if request.param != "cluster":
        return (servers.get(flavours()[0]).url if request.param == "redis" else f"spool:{tmp_path}/store"), prefix
    nodes = request.getfixturevalue("cluster")
    assert nodes.owner(f"{prefix}:{{documents}}:rows") is not nodes.owner(f"{prefix}:{{pages}}:rows")
    return nodes.url, prefix


def test_no_request_is_refused_and_no_document_is_lost(store, tmp_path):
    (url, prefix), port, log = store, free_port(), tmp_path / "requests"
    files = {path.name: path.read_text() for path in EXAMPLE.glob("*.py")}
    # A request must be two seconds late to exceed the quota.
    env = {"PIPELINE_API_URL": f"http://127.0.0.1:{port}", "PIPELINE_RATE": "600/3s"}
    site = Program(tmp_path, files, BATCHQ_URL=url, BATCHQ_PREFIX=prefix, BATCHQ_APP="pipeline:app", **env)
    start = ("-m", "batchq", "start", "-n", "2")

    def requests():
        return [json.loads(line) for line in log.read_text().splitlines(keepends=True) if line.endswith("\n")]

    def deploy(change, code):
        (tmp_path / "pipeline.py").write_text(files["pipeline.py"].replace(CHARGE, change + CHARGE))
        site.run("-m", "batchq", "check", "--replay", code=code)

    def document(number):
        return app.get(f"document-{number}", "documents")

    def awaits_approval(number):
        return document(number).waits_for == ("approval",)

    with log.open("w") as file, running(site, "api.py", str(port), stdout=file), App(url, prefix=prefix) as app:
        site.run("pipeline.py")
        with running(site, *start) as master:
            for count in (6, 14, 22):
                until(lambda count=count: len(requests()) >= count, "requests", 120)
                workers = [one for one in psutil.Process(master.pid).children() if one.status() != psutil.STATUS_ZOMBIE]
                max(workers, key=psutil.Process.create_time).kill()
            until(
                lambda: all(len(app.steps(f"document-{number}").steps) > 1 for number in range(12)), "the charges", 120
            )
        deploy(f"    {SCAN}", code=1)
        deploy(f'    if await job.apatched("scan"):\n        {SCAN}', code=0)
        with running(site, *start):
            site.run("-c", "from pipeline import process; process.options(job_id='document-12').enqueue(['New.'])")
            until(lambda: all(map(awaits_approval, range(13))), "summaries", 120)
            app.cancel(["document-0", "document-1"], queue="documents")
            for number in range(2, 13):
                app.ref(f"document-{number}", "documents").signal("approval", number > 3)
            until(lambda: not list(app.jobs()), "the end of all jobs", 120)

    effects = defaultdict(dict)
    for request in filter(lambda one: "key" in one, requests()):
        effects[request["document"]][request["key"]] = request.get("summaries", request["path"])
    expected = {f"document-{n}": ["/charge", [f"Page {page} of document {n}" for page in range(3)]] for n in range(12)}
    expected |= {f"document-{n}": ["/charge", "/refund"] for n in range(4)}
    assert {name: [*one.values()] for name, one in effects.items()} == expected | {
        "document-12": ["/scan", "/charge", ["New"]]
    }
    assert {request["status"] for request in requests()} == {200}
