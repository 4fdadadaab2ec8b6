"""Warnings about programs that run, but not as their authors meant. docs/reference/logs.md lists them."""

from typing import TYPE_CHECKING, Any, NamedTuple

from batchq import log
from batchq.core.util import stored_names

if TYPE_CHECKING:
    from batchq.core.handlers.registry import Registry


class Mistake(NamedTuple):
    event: str
    #: None if it concerns the whole app.
    handler: str | None
    #: Complete sentences that name the subject and the remedy, but no argument's value.
    why: str

    def log(self, **keys: Any) -> None:
        log.event("warning", self.event, handler=self.handler, **keys, why=self.why)

    def report(self, registry: Registry, **keys: object) -> None:
        """Log the warning, unless this process has logged the same event for the handler."""
        if (self.event, self.handler) not in registry.reported:
            registry.reported.add((self.event, self.handler))
            self.log(**keys)
            if registry.on_mistake is not None:
                registry.on_mistake(self.why)


def warn_of_changed_value(why: str, handler: str | None = None) -> None:
    Mistake("wrong_type", handler, why).log()


def enum_mistake(why: str) -> Mistake:
    return Mistake("enum_name_stored", None, why)


stored_names.on_warning.append(lambda why: enum_mistake(why).log())
