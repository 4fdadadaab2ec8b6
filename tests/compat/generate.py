"""Write the files in `data/` by running old versions: `python -m tests.compat.generate [NAME...]`.

Needs the git history and Redis 7.0 on PATH. Without names, it writes the missing files.
"""

import contextlib
import json
import sys
import tempfile
from pathlib import Path

from tests.support.servers import Server

from . import snapshot
from .deployment import HERE, RELEASES, Deployment

SNAPSHOTS = (
    "8dbd542-spool",
    "6ee6bc2-spool",
    *(f"{commit}-{kind}" for commit in RELEASES for kind in ("spool", "redis", "surface")),
)


def generate(name):
    commit, kind = name.split("-")
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        server = Server("redis") if kind == "redis" else None
        deployment = Deployment(Path(folder), server and server.url)
        if server:
            stack.callback(server.stop)
            deployment.env["BATCHQ_FALLBACK_EPHEMERAL"] = "true"
        deployment.install_commit(commit)
        (deployment.site / "compat").symlink_to(HERE)
        # Worker ids contain the host name.
        (deployment.site / "sitecustomize.py").write_text("import platform\nplatform.node = lambda: 'example'\n")
        if kind == "surface":
            (snapshot.DATA / f"{name}.txt").write_text(deployment.python("-m", "compat.surface"))
            return
        deployment.python("-m", "compat.scenario", str(server.pid if server else 0))
        expected = json.loads((deployment.folder / "expected.json").read_text())
        snapshot.save(name, deployment, server and server.client, expected)


if __name__ == "__main__":
    for name in sys.argv[1:] or [name for name in SNAPSHOTS if not any(snapshot.DATA.glob(f"{name}.*"))]:
        generate(name)
