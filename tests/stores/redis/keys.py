"""The names of a queue's Redis keys."""

from __future__ import annotations

from importlib.resources import files
from pathlib import Path

LUA = Path(str(files("batchq") / "lua"))


NAMES = sorted(str(path.relative_to(LUA).with_suffix("")) for path in LUA.rglob("*.lua") if path.parent.name != "lib")
