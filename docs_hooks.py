"""MkDocs hooks that generate reference pages from the code and include files from outside docs/."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import click
from mkdocs.structure.files import File, Files

ROOT = Path(__file__).parent

#: Links to files outside docs/, and their pages on the site.
_ELSEWHERE = {
    "../spool/FORMAT.md": "reference/spool-format.md",
    "../ARCHITECTURE.md": "reference/architecture.md",
}


def settings_page() -> str:
    """Build the table of settings."""
    from batchq.core.config import ALIASES, Settings, rules

    defaults = {key: value for key, value, _ in Settings().effective()}
    # These depend on the machine.
    defaults |= {"processes": "one per CPU", "spool": "/var/lib/batchq/spool, or ~/.local/state/batchq/spool"}
    lines = [
        "# Settings",
        "",
        "Settings come from flags of `batchq start`, `App(...)` arguments, environment variables and `[tool.batchq]`",
        "in `pyproject.toml`, in that order of precedence. `batchq config` shows each value and its source.",
        "Unknown names are errors.",
        "",
        "Write durations as `500ms`, `30s`, `5m`, `1h`, `7d` or a number of seconds, and sizes as `64KiB` or a",
        "number of bytes.",
        "",
        "| Setting | Flag | Variable | Default | Description |",
        "|---|---|---|---|---|",
    ]
    for key, rule in rules().items():
        what = re.sub(r"\s*\[default: .*?\]", "", rule.help)
        name, flag = key, "APP" if key == "app" else rule.flag
        if aliases := [alias for alias, setting in ALIASES.items() if setting == key]:
            name, flag, what = aliases[0], f"--{aliases[0].replace('_', '-')}", f"{what} Also called `{key}`."
        given = f"`{flag}` | `BATCHQ_{name.upper()}`"
        lines.append(f"| `{name}` | {given} | {defaults[key] or 'none'} | {what} |")
    return "\n".join(lines) + "\n"


def cli_page() -> str:
    """Build the page with every command's help."""
    from batchq.cli.group import cli

    parts = ["# Command line", "", "The complete help of each command.", "", "## batchq", "", _help(cli, "batchq")]
    for path, command in _commands(cli, "batchq"):
        parts += [f"## {path}", "", _help(command, path)]
    return "\n".join(parts)


def _commands(group: click.Group, path: str) -> Any:
    ctx = click.Context(group, info_name=path)
    for name in group.list_commands(ctx):
        command = group.get_command(ctx, name)
        assert command is not None
        if name in ("gates", "trip", "mend"):
            continue
        yield f"{path} {name}", command
        if isinstance(command, click.Group):
            yield from _commands(command, f"{path} {name}")


def _help(command: click.Command, path: str) -> str:
    ctx = click.Context(command, info_name=path, max_content_width=100, terminal_width=100)
    ctx.meta["help_all"] = True
    return f"```text\n{command.get_help(ctx)}\n```\n"


#: The path and builder of each generated page.
MADE = {
    "reference/settings.md": settings_page,
    "reference/cli.md": cli_page,
    "reference/spool-format.md": lambda: (ROOT / "spool" / "FORMAT.md").read_text("utf-8"),
    "reference/architecture.md": lambda: (ROOT / "ARCHITECTURE.md").read_text("utf-8"),
}


def on_config(config: Any) -> Any:
    """Append pages that are missing from the navigation to the guides."""
    named = set(re.findall(r"[\w/-]+\.md", str(config.nav)))
    guides: list[Any] = next(part["Guides"] for part in config.nav if "Guides" in part)
    guides += [path.name for path in sorted((ROOT / "docs").glob("*.md")) if path.name not in named]
    return config


def on_files(files: Files, config: Any) -> Files:
    """Add the generated pages, deployment files and examples."""
    for path, make in MADE.items():
        files.append(File.generated(config, path, content=make()))
    for folder in ("deploy", "examples"):
        for path in sorted((ROOT / folder).rglob("*")):
            if path.is_file() and (path.parent.name == folder or path.suffix == ".py"):
                files.append(File.generated(config, str(path.relative_to(ROOT)), content=path.read_bytes()))
    return files


def on_page_markdown(markdown: str, page: Any, config: Any, files: Files) -> str:
    """Rewrite links to repository files so that they work on the site."""
    up = "../" * page.file.src_uri.count("/")

    def lead(match: re.Match[str]) -> str:
        target, hash_, anchor = match[1].removeprefix(up).partition("#")
        if target in _ELSEWHERE:
            return f"]({up}{_ELSEWHERE[target]}{hash_}{anchor})"
        if target.startswith(("../deploy", "../examples")):
            name = target.removeprefix("../").rstrip("/")
            # A directory has no page, so link to its first file.
            path = ROOT / name
            name = f"{name}/{sorted(one.name for one in path.iterdir() if one.is_file())[0]}" if path.is_dir() else name
            return f"]({up}{name})"
        return match[0]

    if page.file.src_uri in MADE:
        # These links are relative to the repository root.
        return re.sub(r"\]\((?!https?:|#)([^)]+)\)", _from_top(page), markdown)
    return re.sub(r"\]\((\.\./[^)]+)\)", lead, markdown)


def _from_top(page: Any) -> Any:
    def lead(match: re.Match[str]) -> str:
        name = match[1].removeprefix("docs/")
        return f"](../{name})" if match[1].startswith("docs/") else match[0]

    return lead
