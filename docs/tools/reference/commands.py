"""The page with the help of every command."""

from collections import Counter
from collections.abc import Iterator
from copy import copy

import click

from batchq.cli.group import cli
from docs.tools.reference.markdown import escape, table

WIDTH = 100
#: An option that this many commands share is described only once.
MIN_SHARED = 5


def commands_page() -> str:
    contexts = list(_contexts(click.Context(cli, info_name="batchq", terminal_width=WIDTH, **cli.context_settings)))
    index = [
        (f"[`{ctx.command_path}`](#{ctx.command_path.replace(' ', '-')})", escape(ctx.command.get_short_help_str(200)))
        for ctx in contexts[1:]
    ]
    for ctx in contexts:
        ctx.meta["help_all"] = True
    common = _common_options(contexts)
    parts = ["# Command line", "The help of each command.", table(("Command", "Purpose"), index)]
    parts += [
        "## Common options",
        "Every command has `--help`. Each command below names the other options of this table that it takes.",
        table(("Option", "Meaning"), [(escape(usage), escape(text)) for usage, text in common]),
    ]
    for ctx in contexts:
        parts += _section(ctx, common)
    return "\n\n".join(parts) + "\n"


def _common_options(contexts: list[click.Context]) -> list[tuple[str, str]]:
    """Return the usage and the help of each option that many commands share, in its most frequent wording."""
    records = (param.get_help_record(ctx) for ctx in contexts for param in ctx.command.params)
    common: dict[str, tuple[str, str]] = {}
    for (usage, text), count in Counter(filter(None, records)).most_common():
        if count >= MIN_SHARED and usage.startswith("-"):
            common.setdefault(usage.split()[0], (usage, text))
    return list(common.values())


def _section(ctx: click.Context, common: list[tuple[str, str]]) -> list[str]:
    """Return a command's heading, its help without the common options, and their names."""
    shared = [param for param in ctx.command.params if param.get_help_record(ctx) in common]
    command = copy(ctx.command)
    command.params = [param for param in command.params if param not in shared]
    command.add_help_option = False
    parts = [f"## {ctx.command_path}", f"```text\n{command.get_help(ctx)}\n```"]
    if shared:
        names = ", ".join(f"`{max(param.opts, key=len)}`" for param in shared)
        parts.append(f"[Common options](#common-options): {names}")
    return parts


def _contexts(ctx: click.Context) -> Iterator[click.Context]:
    """Yield the context of a command, and those of all its subcommands."""
    yield ctx
    if isinstance(group := ctx.command, click.Group):
        for name in group.list_commands(ctx):
            command = group.get_command(ctx, name)
            if command is not None and not command.hidden:
                yield from _contexts(click.Context(command, parent=ctx, info_name=name))
