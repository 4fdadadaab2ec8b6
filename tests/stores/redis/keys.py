"""The names of the Lua scripts, and direct reads of the keys that they write."""

from importlib.resources import files
from pathlib import Path

LUA = Path(str(files("batchq") / "lua"))


NAMES = sorted(str(path.relative_to(LUA).with_suffix("")) for path in LUA.rglob("*.lua") if path.parent.name != "lib")


def pending(server, queue="default", prefix="bq"):
    return [job_id.decode() for job_id in server.client.lrange(f"{prefix}:{{{queue}}}:pending", 0, -1)]
