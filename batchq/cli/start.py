"""`batchq start`: reads the settings, loads the app, and hands over to the master. Every setting is a flag here."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Literal

import click

from batchq.cli.params import F, read_settings
from batchq.core.config import Settings, rules
from batchq.core.setting_types import Count, Duration, Flag, Queues, Size

if TYPE_CHECKING:
    from batchq.app import App
    from batchq.master.application import Application

_COMMON = "Common options"

#: Heading -> setting -> its help text, in the order of the help. A test checks that every setting is here.
SECTIONS = {
    _COMMON: {
        "processes": "Number of workers, from 1 to 256.  [default: one per available CPU]",
        "concurrency": "Number of jobs that each worker runs at once, as async tasks or threads.",
        "threads": "Treat all synchronous handlers as thread-safe, for --concurrency.",
        "queues": "A queue to serve, with an optional weight. Repeatable.  [default: the handlers' queues and default]",
        "url": (
            "The store: redis://HOST:PORT/DB (also rediss, unix, redis+sentinel, redis+cluster) or spool:PATH.  "
            "[default: the spool]"
        ),
    },
    "Timeouts and retries": {
        "timeout": "Time limit for handlers that do not set their own.",
        "grace": "Time between raising JobTimeout or JobCancelled in a handler and killing its worker.",
        "max_attempts": "Attempts before a job is dead, unless its handler sets a limit.",
        "max_crashes": "Mark a job dead after it crashes this many workers.",
        "max_lost": "Mark a job dead after it loses its host or master this many times.",
        "unknown_grace": "How long a job without a handler is parked before it is dead.",
    },
    "Workers": {
        "strict_order": "Serve the queues in the order given instead of by weight.",
        "preload": "Import the app once, before forking. --no-preload imports it in each worker.  [default: yes]",
        "uvloop": "With --concurrency, use uvloop if it is installed.  [default: yes]",
        "boot_timeout": "Report a worker, and fail ping, if it takes longer than this to boot. 0 disables the check.",
        "shutdown_timeout": "How long a graceful stop waits for running jobs.",
        "max_jobs": "Replace a worker after about this many jobs.",
        "max_rss": "Replace a worker between jobs if it uses more memory than this.",
        "max_rss_hard": "Kill a worker that uses more memory than this. Counts as a crash.",
        "pid_file": "Write the master's process id to this file.",
    },
    "Logging and metrics": {
        "log_level": "Log level: debug, info, warning or error.",
        "log_format": "Log format: text or json.",
        "metrics_port": "Serve /metrics, /healthz and /readyz on this port. Requires prometheus_client.",
        "metrics_host": "Address of the metrics server. Use 0.0.0.0 for all interfaces.",
        "debug": "Show the traceback of an error that ends the command.",
    },
    "Retention": {
        "result_keep": "How long to keep the results of handlers with result=True.",
        "result_max": "Maximum size of a stored result.",
        "dead_keep": "How long to keep dead jobs.",
        "dead_limit": "Maximum number of dead jobs to keep per queue.",
        "remember": "How long a custom job id prevents duplicates after its job finishes.",
    },
    "Enqueueing": {
        "max_payload": "Maximum size of a job, including its name, arguments and options.",
        "max_pending": "Maximum number of pending jobs per queue, such as 1000 or orders:500.",
        "when_full": "What an enqueue does if the queue is full: raise, spool, or wait for this duration.",
        "enqueue_timeout": "How long an enqueue waits for an unavailable store.",
        "mark_ttl": "How long an enqueue call can be repeated safely.",
    },
    "Redis": {
        "prefix": "Prefix for all Redis keys.",
        "enqueue_confirm": "What an enqueue on Redis waits for: reply, replicas:N, aof or aof,replicas:N.",
        "socket_timeout": "How long to wait for a reply on a Redis connection.",
    },
    "Spool and fallback": {
        "spool": "The spool directory: the default store, and the fallback for Redis.",
        "durability": "How the spool protects jobs against power loss: power, strict or process.",
        "fallback": "Spool jobs on this host while Redis is unavailable, and forward them later.  [default: yes]",
        "fallback_ephemeral": "Allow a fallback spool on storage that is lost with the machine or container.",
        "forward_confirm": "Confirmation required before forwarded jobs leave the spool: reply, waitaof or grace.",
        "ordered": "Keep spooling new jobs until earlier ones are forwarded, to preserve their order.",
    },
    "Failure recovery": {
        "lease": "How long a worker's lease lasts. A lost host's jobs run elsewhere after this time.",
        "sweep": "How often the master checks for due jobs and expired data.  [default: 1s, or a third of the lease]",
        "watchdog": "Start recovery if idle workers claim no ready job for this long. 0 disables it.",
    },
}
HELP = {key: line for section in SECTIONS.values() for key, line in section.items()}

_DEFAULTS = Settings()

_METAVARS: tuple[tuple[type, str], ...] = (
    (Duration, "DURATION"),
    (Size, "SIZE"),
    (Count, "N"),
    (Queues, "QUEUE[:WEIGHT]"),
)


def takes_settings(command: F) -> F:
    """Adds a flag for every setting but `app`. What they say is read by `config`, like all other sources."""
    known = [key for key in rules() if key != "app"]
    ordered = sorted(known, key=lambda key: list(HELP).index(key) if key in HELP else len(HELP))
    for key in reversed(ordered):
        command = _flag(key)(command)
    return command


def _flag(key: str) -> Callable[[F], F]:
    rule = rules()[key]
    long = "--queue" if key == "queues" else f"--{key.replace('_', '-')}"
    names = [rule.flag, *([long] if rule.flag != long else [])]
    if isinstance(rule.kind, Flag):
        return click.option(f"{long}/--no-{long[2:]}", key, default=None, help=_help(key))
    metavar = next((word for kind, word in _METAVARS if isinstance(rule.kind, kind)), "TEXT")
    if key == "max_pending":
        metavar = "N|QUEUE:N"
    return click.option(*names, key, metavar=metavar, multiple=key == "queues", default=None, help=_help(key))


def _help(key: str) -> str:
    """With the default, where that is a value and the line does not say it in words."""
    line, rule = HELP.get(key, ""), rules()[key]
    default = rule.kind.show(getattr(_DEFAULTS, rule.name))
    told = "[default" in line or default in ("", "none", "false")
    return line if told else f"{line}  [default: {default}]"


class StartCommand(click.Command):
    """`--burst` stands alone or as --burst=ready: what follows it is never its value."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        end = args.index("--") if "--" in args else len(args)
        flags = ["--burst=all" if arg == "--burst" else arg for arg in args[:end]]
        return super().parse_args(ctx, flags + args[end:])

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        options = [param for param in self.get_params(ctx) if isinstance(param, click.Option)]
        records = {param.name: record for param in options if (record := param.get_help_record(ctx))}
        for heading, settings in SECTIONS.items():
            rows = [records[key] for key in settings]
            if heading == _COMMON:
                rows += [record for name, record in records.items() if name not in HELP]
            with formatter.section(heading):
                formatter.write_dl(rows)


@click.command("start", cls=StartCommand)
@click.argument("app", metavar="[APP]", required=False)
@click.option(
    "--burst",
    type=click.Choice(["all", "ready"]),
    metavar="[=ready]",
    help="Exit when the queues are empty. With =ready, do not wait for delayed jobs.",
)
@click.option(
    "--autoreload", is_flag=True, help="Reload when a file under the current directory changes. For development."
)
@takes_settings
def start(
    app: str | None,
    burst: Literal["all", "ready"] | None,
    autoreload: bool,
    queues: tuple[str, ...],
    **flags: Any,
) -> int:
    """Start a master and its workers to run the jobs of APP (module:app).

    APP defaults to BATCHQ_APP, or to app in [tool.batchq]. Without --queue, workers serve every queue that its handlers
    use.

    \b
    batchq start -n 8 tasks:app
    batchq start -q critical:5 -q default --metrics-port 9464 tasks:app

    \b
    TERM, INT   stop gracefully, waiting for running jobs;
                a second signal stops immediately
    QUIT        stop immediately
    HUP         reload code and settings without downtime
    TTIN, TTOU  add or remove one worker
    TSTP, CONT  stop or resume claiming jobs
    USR1        log the workers and their stack traces
    """
    from batchq.master.handover import Heritage, origin
    from batchq.master.signals import Signals
    from batchq.system import streams

    streams.secure()
    began = origin()
    heritage = Heritage.take()
    # After an exec they are blocked until now, and what came meanwhile is recorded here.
    signals = None if heritage is None else Signals(heritage.signal_fds)
    try:
        loaded, settings, check = _prepare(app, queues, flags)
        if autoreload:
            from batchq.master.autoreload import check_installed

            check_installed()
    except BaseException as error:
        if heritage is not None:
            heritage.give_up(error)
        raise
    if check:
        return 0

    from batchq.master.master import Master

    return Master(
        loaded, settings, began, burst=burst, heritage=heritage, signals=signals, watches_files=autoreload
    ).run()


def _prepare(app: str | None, queues: tuple[str, ...], flags: dict[str, Any]) -> tuple[Application, Settings, bool]:
    """The app and the settings; True where this process is to check just that, for a reload."""
    from batchq.cli.loading import load_app
    from batchq.master.application import prepare
    from batchq.master.handover import asked_to_check, check_identity

    wanted = asked_to_check()
    flags |= {"app": app, "queues": [part for given in queues for part in given.split(",")] or None}
    initial, spec = read_settings(flags, "batchq start module:app")

    def import_app() -> App:
        imported = load_app(spec)
        imported.configure(flags)
        return imported

    loaded, settings = prepare(import_app, initial)
    if wanted is not None:
        check_identity(wanted, settings)
    return loaded, settings, wanted is not None
