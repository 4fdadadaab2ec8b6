"""`batchq clean-blobs`: deletes the blobs that are no longer needed."""

from pathlib import Path

import click

from batchq.admin.blobs import old_blobs, unused_blobs
from batchq.cli.output import json_line, write
from batchq.cli.params import confirm, open_app, span_ms, takes_json, takes_store, takes_yes
from batchq.core.formats.blobs import store_key
from batchq.core.settings.config import masked
from batchq.core.util.text import plural
from batchq.errors import ConfigError


@click.command("clean-blobs")
@click.option(
    "--older-than",
    type=span_ms,
    default="7d",
    metavar="DURATION",
    show_default=True,
    help="Keep newer files, whose jobs may still wait in a fallback spool or an outbox.",
)
@takes_yes
@takes_json
@takes_store
def clean_blobs(older_than: int, yes: bool, as_json: bool, url: str | None, prefix: str | None) -> None:
    """Delete the files in the blobs folder that no job, result, step or workflow in the store refers to.

    Files that were written for another URL or prefix are kept. On a terminal, it asks for confirmation.

    \b
    batchq clean-blobs --yes
    batchq clean-blobs --older-than 30d
    """
    with open_app(url, prefix, only_look=True, handlers="read") as app:
        if (folder := app.settings.blobs or app.registry.blobs.folder()) is None:
            raise ConfigError("No blobs folder is configured. Set BATCHQ_BLOBS, or BATCHQ_APP if the app sets it.")
        old, key = old_blobs(folder, older_than), store_key(app.settings)
        ours = {name: size for name, size in old.items() if name.startswith(key)}
        if unused := unused_blobs(app.store, ours):
            store = masked(app.settings.store_url)
            confirm(f"Delete {plural(len(unused), 'file')} in {folder} that {store} does not refer to?", yes)
    for name in unused:
        Path(folder, name).unlink(missing_ok=True)
    others = len(old) - len(ours)
    if as_json:
        json_line({"deleted": len(unused), "bytes": sum(unused.values()), "other_stores": others})
        return
    write(f"deleted {plural(len(unused), 'file')}, {sum(unused.values()):,} bytes\n")
    if others:
        write(f"kept {plural(others, 'file')} written for another URL or prefix, which jobs may still need\n")
