"""The page with the help of every command."""

from collections.abc import Iterator

import click

from batchq.cli.group import cli
from docs.tools.reference.markdown import escape, table

WIDTH = 100
#: Earlier names of `batchq limits` and its subcommands.
ALIASES = ("gates", "trip", "mend")


def commands_page() -> str:
    contexts = list(_contexts(click.Context(cli, info_name="batchq", terminal_width=WIDTH, **cli.context_settings)))
    index = [
        (f"[`{ctx.command_path}`](#{ctx.command_path.replace(' ', '-')})", escape(ctx.command.get_short_help_str(200)))
        for ctx in contexts[1:]
    ]
    parts = ["# Command line", "The complete help of each command.", table(("Command", "Purpose"), index)]
    for ctx in contexts:
        ctx.meta["help_all"] = True
        parts += [f"## {ctx.command_path}", f"```text\n{ctx.get_help()}\n```"]
    return "\n\n".join(parts) + "\n"


def _contexts(ctx: click.Context) -> Iterator[click.Context]:
    """Yield the context of a command, and those of all its subcommands."""
    yield ctx
    if isinstance(group := ctx.command, click.Group):
        for name in group.list_commands(ctx):
            command = group.get_command(ctx, name)
            if command is not None and not command.hidden and name not in ALIASES:
                yield from _contexts(click.Context(command, parent=ctx, info_name=name))
