"""The page with every setting."""

import re
from itertools import groupby

from batchq.core.settings.config import Rule, Settings, rules, standard_name
from docs.tools.reference.markdown import escape, table

INTRODUCTION = """\
# Settings

Settings come from flags of `batchq start`, `app.configure`, `App(...)` arguments, environment variables and
`[tool.batchq]` in `pyproject.toml`, in that order of precedence. `batchq config` shows each value and its source.
Unknown names are errors.

A setting's variable is `BATCHQ_` and its name in capitals, such as `BATCHQ_MAX_ATTEMPTS`. Write durations as `500ms`,
`30s`, `5m`, `1h`, `7d` or a number of seconds, and sizes as `64KiB` or a number of bytes."""

#: A default that the help gives in words, because it depends on the machine or on other settings.
_DESCRIBED_DEFAULT = re.compile(r"\s*\[default: (.*?)\]")
_SPOOL_DEFAULT = "`/var/lib/batchq/spool` or `~/.local/state/batchq/spool`"


def settings_page() -> str:
    defaults = {key: value for key, value, _ in Settings().effective()}
    parts = [INTRODUCTION]
    for heading, section in groupby(rules().items(), lambda item: item[1].heading):
        rows = [_row(key, rule, defaults[key]) for key, rule in section]
        parts += [f"## {heading}", table(("Setting", "Flag", "Default", "Description"), rows)]
    return "\n\n".join(parts) + "\n"


def _row(key: str, rule: Rule, value: str) -> tuple[str, ...]:
    name, flag, description = standard_name(key), rule.flag, escape(_DESCRIBED_DEFAULT.sub("", rule.help))
    if name != key:
        flag, description = f"--{name.replace('_', '-')}", f"{description} Also called `{key}`."
    if key == "spool":
        default = _SPOOL_DEFAULT
    elif described := _DESCRIBED_DEFAULT.search(rule.help):
        default = described[1]
    else:
        default = "none" if value in ("", "none") else f"`{value}`"
    return f"`{name}`", "`APP`" if key == "app" else f"`{flag}`", default, description
