"""Runs the app's bootsteps, if they need nothing of Celery's worker apart from its timer.

A reload starts the steps again without stopping them.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from graphlib import TopologicalSorter
from typing import Any

from celery import Celery
from celery.utils.imports import symbol_by_name
from celery.worker.components import Timer

from batchq.log import ModuleLogger

logger = ModuleLogger(__name__)


def _requirements(celery: Celery) -> dict[Any, list[Any]]:
    """Return each step with those that it requires, in the order of starting."""
    found: dict[Any, list[Any]] = {}
    pending = [symbol_by_name(step) for blueprint in ("worker", "consumer") for step in celery.steps[blueprint]]
    for step in pending:
        if step not in found and step is not Timer:
            found[step] = [one for one in map(symbol_by_name, step.requires) if one is not Timer]
            pending += found[step]
    return {step: found[step] for step in TopologicalSorter(found).static_order()}


def plan(celery: Celery) -> tuple[list[Any], dict[str, str]]:
    """Return the steps that can run, and the reason why each of the app's other steps cannot."""
    runnable: list[Any] = []
    reasons = {}
    for step, required in _requirements(celery).items():
        if step.__module__.startswith("celery."):
            continue
        if missing := [one for one in required if one not in runnable]:
            reasons[f"The bootstep {step.name}"] = f"It requires {missing[0].name}, which does not run."
        else:
            runnable.append(step)
    return runnable, reasons


class Bootsteps:
    """Replaces Celery's blueprints. A step that fails is logged, because it may need more than `parent` has."""

    def __init__(self, parent: Any) -> None:
        self._parent = parent
        #: A step may connect signal receivers that are its methods, and signals hold those weakly.
        self._created: list[Any] = []
        self._started: list[Any] = []

    def create(self) -> None:
        for step_class in plan(self._parent.app)[0]:
            with _logging_errors(step_class):
                self._created.append(step_class(self._parent))
        for step in self._created:
            with _logging_errors(step):
                step.include(self._parent)

    def start(self) -> None:
        for step in self._parent.steps:
            with _logging_errors(step):
                step.start(self._parent)
                self._started.append(step)

    def stop(self) -> None:
        steps = self._started
        for method, order in (("close", steps), ("stop", steps[::-1]), ("shutdown", steps[::-1])):
            for step in order:
                with _logging_errors(step):
                    if hasattr(step, method):
                        getattr(step, method)(self._parent)


@contextmanager
def _logging_errors(step: Any) -> Iterator[None]:
    try:
        yield
    except Exception:
        logger.exception("The bootstep %s failed, and the pool continues without it.", step.name)
