"""Print the public interface of the importable batchq, one fact per line: `python surface.py [LIBRARY...]`.

The paths that need one of `LIBRARIES` are included only if it is named. Every release must be able to run this file.
"""

import inspect
import json
import pkgutil
import re
import sys

import click
import django.conf
from click.testing import CliRunner

import batchq
from batchq.cli.group import cli

#: Paths that the released docs, examples and console script name, in addition to `batchq.__all__`.
DOCUMENTED = {
    "app": "App",
    "backoff": "exponential fixed full_jitter",
    "batch": "Batch BatchGone",
    "cli": "main",
    "context": "CurrentJob current_job",
    "errors": """AppError BatchqError ConfigError Dead InternalError JobCancelled JobTimeout QueueFull Retry Snooze
        SpoolError StoreCorrupt StoreDenied StoreError StoreFull StoreUnavailable StoreVersion UnknownHandler""",
    "flow": "Breaker Limit",
    "handler": "AsyncHandler BatchHandler Call Handler",
    "ingress.web": "make_web",
    "job": "Job",
    "lifecycle": "State Word",
    "log": "JobFilter",
    "refs": "Enqueued JobDead JobRef ResultGone",
    "selection": "Selection",
    "tally": "BatchStats",
    "testing": "Harness",
    "webhooks": "register",
    "webhooks.handler": "register",
    "worker.grouped": "BatchJob",
}
DOCUMENTED_SINCE_0_2 = {
    "admin.workflows": "StepInfo WorkflowStats",
    "client.workflow": "WorkflowFailed WorkflowGone",
    "context": "current_metadata",
    "core.attempt": "BatchJob",
    "core.checkpoint": "Progress",
    "dashboard": "Dashboard local_only",
    "dashboard.django": "mount",
    "dashboard.security": "basic_auth local_only",
    "dashboard.web": "Dashboard",
    "django": "app autodiscover",
    "django.backend": "BatchqBackend",
    "django.worker": "app",
    "execution.middleware": "Invocation Middleware OutgoingJob",
    "ingress.sources": "read_sources",
    "sqlalchemy": "enqueue_on_commit",
    "steps": "Step StepBuilder",
    "workflow": "Workflow",
}
DOCUMENTED_SINCE_0_3 = {
    "admin.import_tables": "Table",
    "admin.imports": "ImportStats",
    "celery": "Transport",
    "dashboard": "basic_auth",
    "errors": "QueueUnavailable",
    "handler": "BoundCall",
    "importing.handle": "Import ImportStopped",
    "lifecycle": "ResultCode",
    "runs": "OUTCOMES Run",
    "sqlalchemy": "use_outbox",
    "testing.harness": "Harness",
    "webhooks": "host_of resend_failed",
    "webhooks.resend": "resend_failed",
}
#: Libraries that the `test` extra lacks, and the modules that import them.
LIBRARIES = {"celery": "batchq.celery", "django_tasks": "batchq.django.backend", "sqlalchemy": "batchq.sqlalchemy"}
#: Members that the API reference hides.
HIDDEN = re.compile(r"_|a?send|(registry|arun|is_bounded|delay_ms|pause_s|max_payload|is_of)$")
#: Classes that applications instantiate.
CONSTRUCTED = {"App", "Breaker", "Dashboard", "Dead", "Limit", "Retry", "Selection", "Snooze"}


def parameters(path, function):
    for position, parameter in enumerate(inspect.signature(function).parameters.values()):
        if parameter.name == "self":
            continue
        fact = f"{path}({parameter.name})"
        yield fact
        if parameter.kind <= parameter.POSITIONAL_OR_KEYWORD:
            yield f"{fact} at {position}"
        if parameter.default is not parameter.empty:
            yield f"{fact} optional"


def members(path, value):
    if inspect.isfunction(value) or path in CONSTRUCTED:
        yield from parameters(path, value)
    if inspect.isclass(value):
        if issubclass(value, BaseException):
            yield from (f"{path} extends {base.__name__}" for base in value.__mro__[1:-1])
        names = {name for base in value.__mro__ if base.__module__.startswith("batchq") for name in vars(base)}
        for name in names:
            if not HIDDEN.match(name):
                yield f"{path}.{name}"
                yield from members(f"{path}.{name}", getattr(value, name))


def documented_paths():
    """Yield the paths, as `module:name`, that the docs of the importable version and of earlier ones name."""
    version = tuple(map(int, batchq.__version__.split(".")[:2]))
    for since, documented in (((0, 1), DOCUMENTED), ((0, 2), DOCUMENTED_SINCE_0_2), ((0, 3), DOCUMENTED_SINCE_0_3)):
        if since <= version:
            yield from (f"batchq.{module}:{name}" for module, names in documented.items() for name in names.split())


def library_of(fact):
    """Return the entry of `LIBRARIES` that a fact about a path or its members needs, or None."""
    for library, module in LIBRARIES.items():
        names = [path.partition(":")[2] for path in documented_paths() if path.startswith(f"{module}:")]
        if fact.startswith(f"{module}:") or re.match(r"\w+", fact)[0] in names:
            return library
    return None


def python_api(libraries):
    for path in (*(f"batchq:{name}" for name in batchq.__all__), *documented_paths()):
        if library_of(path) in (None, *libraries):
            yield path
            yield from members(path.partition(":")[2], pkgutil.resolve_name(path))


def command_line(path, command):
    yield path
    for option in command.params:
        if isinstance(option, click.Option):
            yield from (f"{path} {flag}" for flag in option.opts + option.secondary_opts)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from command_line(f"{path} {name}", command.get_command(context, name))


def settings():
    found = json.loads(CliRunner().invoke(cli, ["config", "--json"], catch_exceptions=False).stdout)
    return [f"setting {name}" for name in found.get("settings", found)]


if __name__ == "__main__":
    # Importing `batchq.django.worker` sets up Django.
    django.conf.settings.configure()
    print(*sorted({*python_api(sys.argv[1:]), *command_line("batchq", cli), *settings()}), sep="\n")
