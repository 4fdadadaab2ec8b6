"""Tells a dry run what the real run would do, by taking its decisions without a lock and without executing them."""

import os
from contextlib import ExitStack
from dataclasses import replace

from batchq.client.producer import Producer
from batchq.errors import ConfigError, StoreError
from batchq.features.imports.corrections.original import Verdict
from batchq.features.imports.listener import ImportListener
from batchq.features.imports.open.opener import FileRefused, Input, InputOpener
from batchq.features.imports.plan.decision import Action
from batchq.features.imports.plan.planner import Planner
from batchq.features.imports.reports.tracker import find_resumed
from batchq.features.imports.request import Options
from batchq.features.imports.stored.directory import Directory


class _Unattended(ImportListener):
    was_asked = False

    def choose_rows(self, problem: str) -> None:
        self.was_asked = True


class Predictor:
    def __init__(self, producer: Producer, options: Options) -> None:
        self._producer = producer
        self._options = replace(options, dry_run=False, patience_ms=0)
        self._listener = _Unattended()
        self._opener = InputOpener(producer, self._options, self._listener, Directory(producer, options.owner), None)
        self._planner = Planner(producer, self._options, self._listener, self._opener, locks=False)
        #: Set once the store has failed, so that further files do not wait for it.
        self._is_offline = False

    def predict(self, path: str) -> str:
        """Return a sentence, or "" if the real run would start a new import of the rows that the dry run counts."""
        if self._options.restart or self._is_offline or self._lacks_spool():
            return ""
        self._listener.was_asked = False
        try:
            with self._opener.open(path) as input_, ExitStack() as resources:
                action = self._action(input_, resources)
        except StoreError:
            self._is_offline = True
            return "the store is unavailable, so it is unknown whether a real run would continue an earlier import"
        except FileRefused as error:
            action = f"refuse the file: {error.reason}"
        except ConfigError as error:
            action = f"refuse the file: {error}"
        if self._listener.was_asked:
            return f"a real run would ask at a terminal, and otherwise {action or 'enqueue every row'}"
        return f"a real run would {action}" if action else ""

    def _lacks_spool(self) -> bool:
        """Return whether the store is a spool that does not exist yet. Opening the store would create it."""
        settings = self._producer.settings
        return settings.store_url.startswith("spool:") and not os.path.exists(settings.own_spool)

    def _action(self, input_: Input, resources: ExitStack) -> str:
        plan = self._planner.plan(input_, resources)
        if plan.action is Action.SKIP:
            return "enqueue nothing, because the file was imported before, with other annotations"
        file = self._planner.changed_file(input_, plan, resources)
        if file is not None and plan.action is Action.COMPARE:
            verdict = file.examine()
            if verdict is Verdict.CORRECTION:
                return "correct the failed rows of the last import, and enqueue no others"
            if verdict is Verdict.CHANGED_ROWS:
                return (
                    "" if self._options.only_changed else "correct the last import by enqueueing only the changed rows"
                )
        queues = None if self._options.envelope else [plan.terms.queue]
        _, found = find_resumed(self._producer.store, plan.stream_id, queues, self._producer.settings.mark_ttl_ms)
        if found is not None and found.record.end == "done":
            return f"resume the import {found.id}, which has read the whole file, and so enqueue nothing"
        if found is not None or plan.action is Action.RESUME:
            return "resume the last import, and enqueue only the rows that the store has not received"
        return ""
