"""The `batchq spool` command group."""

import click

from batchq.cli.group import LazyGroup


class SpoolGroup(LazyGroup):
    """The subcommands."""

    table = {  # noqa: RUF012 - like its base
        "status": ("spool.inbox", "What waits in its inbox, and what was moved aside."),
        "ls": ("spool.browse", "List its files, queues and jobs, as in a directory."),
        "cat": ("spool.browse", "Print files and jobs."),
        "forward": ("spool.inbox", "Send what waits there to Redis."),
        "share": ("spool.maintenance", "Let the members of a group drop files."),
        "accept": ("spool.maintenance", "Take files back that were moved aside, once mended."),
        "check": ("spool.repair", "Look whether all is as it should be; mend it."),
        "dump": ("spool.repair", "Write all of its ledger as lines of JSON."),
        "load": ("spool.repair", "Make a ledger of such lines."),
        "salvage": ("spool.repair", "Save what can be read of a damaged ledger."),
        "vacuum": ("spool.maintenance", "Give back the room of jobs that are done."),
        "sql": ("spool.maintenance", "Ask its database, through the gate."),
    }


@click.group("spool", cls=SpoolGroup)
def spool() -> None:
    """Look after the spool on this host.

    \b
    batchq spool status                   is it empty
    batchq spool forward --watch
    """
