"""The `batchq demo` command."""

from importlib import import_module

import click

from batchq.cli.params import takes_json, warn_of_password, whole


@click.command("demo")
@click.option("--url", metavar="URL", help="redis://..., or spool:PATH that does not exist yet.  [default: a spool]")
@click.option("--seed", metavar="N", type=whole(0, 2**53), help="Seed for repeatable input.  [default: random]")
@click.option("--keep", is_flag=True, help="Keep the store and files for inspection.")
@click.option("--dashboard", is_flag=True, help="Serve the web dashboard on continuous work, until Ctrl-C.")
@click.option("--port", type=whole(0, 65535), default="0", metavar="PORT", help="The dashboard's port.  [default: any]")
@takes_json
def demo(url: str | None, seed: int | None, keep: bool, dashboard: bool, port: int, as_json: bool) -> int:
    """Run generated jobs: an import, local webhooks, a workflow, failures and crashes.

    Starts eight workers on a temporary spool, or on Redis under a separate prefix. Shows progress, then checks the
    totals and exits with 1 if they do not add up.

    \b
    batchq demo
    batchq demo --url redis://127.0.0.1:6379/0
    """
    warn_of_password(url)
    if dashboard:
        if as_json or seed is not None:
            raise click.UsageError("--dashboard cannot be combined with --json or --seed.")
        from batchq.cli.demo.live import run

        return run(url, port=port, keep=keep)
    if port:
        raise click.UsageError("--port requires --dashboard.")
    code: int = import_module("batchq.cli.demo").run(url, seed=seed, keep=keep, as_json=as_json)
    return code
