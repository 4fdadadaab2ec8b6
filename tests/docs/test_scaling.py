"""The page on scaling runs against a Redis Cluster."""

from collections import Counter, defaultdict

from tests.docs.pages import DOCS, blocks
from tests.docs.reader import Page, Reader
from tests.support.servers import flavours
from tests.support.topology import Cluster


def test_routed_jobs_use_every_primary_and_keep_their_order(tmp_path, starts_processes):
    page = Page(files={"tasks.py": "from batchq import App\n\napp = App()\n"})
    cluster = Cluster(flavours()[0])
    try:
        for node in cluster.nodes:
            node.client.config_set("cluster-node-timeout", 3_600_000)
        with Reader(tmp_path, page, {"7000": str(cluster.nodes[0].port)}) as reader:
            for block in blocks(DOCS / "scaling.md"):
                reader.read(block)
        stored = {f"127.0.0.1:{node.port}": node.client.keys("bq:{events.*") for node in cluster.nodes}
    finally:
        cluster.stop()

    placement = {line.split()[0]: line.split()[-1] for line in reader.outputs["python placement.py"].splitlines()}
    assert Counter(placement.values()) == dict.fromkeys(stored, 2)
    for queue, node in placement.items():
        assert any(key.startswith(f"bq:{{{queue}}}:".encode()) for key in stored[node])

    events = defaultdict(list)
    for account, event in map(str.split, (tmp_path / "applied.txt").read_text().splitlines()):
        events[account].append(int(event))
    assert events == {f"account-{number}": [0, 1, 2] for number in range(100)}
