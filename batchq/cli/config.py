"""`batchq config`: lists each setting with its value, source, flag and environment variable."""

import click

from batchq.cli.output import Column, OutputTable, json_line
from batchq.cli.params import open_app, takes_json
from batchq.core.settings.config import ALIASES, rules, standard_name, unknown


@click.command("config")
@click.argument("names", metavar="[SETTING]...", nargs=-1)
@click.option("--changed", is_flag=True, help="Show only settings that were set explicitly.")
@takes_json
def config(names: tuple[str, ...], changed: bool, as_json: bool) -> None:
    """Show the value, source and environment variable of each SETTING, or of all settings.

    A setting such as `lease` comes from --lease, the configured app's code, BATCHQ_LEASE or the key lease in
    [tool.batchq], in that order of precedence. Passwords are hidden.

    \b
    batchq config
    batchq config lease url
    batchq config --changed --json
    """
    for name in names:
        if ALIASES.get(name, name) not in rules():
            raise unknown(name, "the command line", list(map(standard_name, rules())))
    asked = {ALIASES.get(name, name): name for name in names}
    with open_app() as app:
        found = {key: (value, source) for key, value, source in app.settings.effective()}
    shown = []
    for key, (value, source) in found.items():
        if names and key not in asked:
            continue
        if changed and source == "default":
            continue
        shown.append((key, value, source))
    if as_json:
        json_line({asked.get(key, key): {"value": value, "source": source} for key, value, source in shown})
        return
    table = OutputTable(
        Column("SETTING", fixed=True),
        Column("VALUE", wrap=True, min_width=16),
        Column("FROM", wrap=True),
        Column("FLAG", fixed=True, optional=2),
        Column("VARIABLE", fixed=True, optional=1),
    )
    rows = []
    for key, value, source in shown:
        name = standard_name(key)
        flag = rules()[key].flag if name == key else f"--{name.replace('_', '-')}"
        rows.append((name, value, source, flag, f"BATCHQ_{name.upper()}"))
    table.page(rows)
