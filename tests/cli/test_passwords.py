"""The store's password stays out of output, logs and stored data."""

import json
from collections.abc import Callable
from urllib.parse import quote

import psutil
import pytest

from batchq.core.formats.states import State
from tests.cli.apps import POOL_APP
from tests.support.pool_commands import call, server_of
from tests.support.rig import Rig
from tests.support.servers import Server, free_port

SECRET = "p@ss:w/rd%ü?#&"


@pytest.mark.parametrize(
    "source", ["environment", *(pytest.param(name, marks=pytest.mark.slow) for name in ("file", "flag"))]
)
def test_password_appears_in_no_output_log_or_stored_value(
    serve: Callable[..., Server], rig_on: Callable[..., Rig], source: str
) -> None:
    server = serve()
    rig = rig_on(server)
    rig.app(POOL_APP)
    admin = server_of(rig)
    admin.execute_command("ACL", "SETUSER", "someone", "on", f">{SECRET}", "~*", "&*", "+@all")
    encoded = quote(SECRET, safe="")
    url = f"redis://someone:{encoded}@127.0.0.1:{server.port}/0"
    env, flags = {"BATCHQ_URL": url}, []
    if source == "file":
        (rig.folder / "pyproject.toml").write_text(f'[tool.batchq]\nurl = "{url}"\n')
        env = {"BATCHQ_URL": ""}
    if source == "flag":
        flags, env = ["--url", url], {"BATCHQ_URL": ""}
    shown = ""
    rig.enqueue("leaks_url")
    rig.enqueue("work")
    pool = rig.start(*flags, "--log-level", "debug", "--debug", n=1, **env)
    rig.until_counts(done=1)
    rig.until_counts(dead=1)
    for args in (
        ["status"],
        ["status", "--json"],
        ["jobs"],
        ["jobs", "--state", "dead", "--json"],
        ["check", "app:app"],
    ):
        ran = call(rig, *args, *flags, **env)
        assert ran.code == 0, ran
        shown += ran.out + ran.err
    for wrong in (
        url.replace(encoded, encoded + "x"),
        url.replace(str(server.port), str(free_port())),
        url.replace("redis:", "rediss:"),
    ):
        ran = call(rig, "status", BATCHQ_URL=wrong, BATCHQ_DEBUG="0", BATCHQ_ENQUEUE_TIMEOUT="300ms")
        assert ran.code == 4, ran
        shown += ran.out + ran.err
    if source != "flag":
        for pid in rig.processes():
            shown += " ".join(psutil.Process(pid).cmdline())
    assert pool.stop() == 0
    shown += pool.log()
    for name in admin.keys("*"):
        shown += (admin.dump(name) or b"").decode("latin-1")
    shown += json.dumps(rig.job(rig.store.jobs("default", State.DEAD).jobs[0].id).as_dict(), ensure_ascii=False)
    if source == "flag":
        assert "other users on this host can see" in shown, "a password in a flag must cause a warning"
    for form in (SECRET, encoded, quote(SECRET), SECRET.encode().decode("latin-1")):
        assert form not in shown, shown[max(0, shown.find(form) - 300) : shown.find(form) + 100]
