"""Keeps the module paths that earlier releases documented importable, as aliases of the modules that replaced them."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED = {
    "batchq.admin.import_tables": "batchq.features.imports.reports.tables",
    "batchq.admin.imports": "batchq.features.imports.reports.queries",
    # Pickles of the list that `App.requeue` returns name this module.
    "batchq.admin.jobs": "batchq.client.jobs",
    "batchq.admin.workflows": "batchq.features.workflows.queries",
    "batchq.batch": "batchq.features.batches.api",
    "batchq.client.workflow": "batchq.features.workflows.submitted",
    "batchq.execution.middleware": "batchq.core.middleware",
    "batchq.features.imports.queries": "batchq.features.imports.reports.queries",
    "batchq.features.imports.tables": "batchq.features.imports.reports.tables",
    "batchq.flow": "batchq.core.limits",
    "batchq.importing.handle": "batchq.features.imports.api",
    "batchq.lifecycle": "batchq.core.states",
    "batchq.refs": "batchq.client.refs",
    "batchq.runs": "batchq.core.run",
    "batchq.selection": "batchq.core.selection",
    "batchq.steps": "batchq.features.workflows.builder",
    "batchq.tally": "batchq.core.batch",
    "batchq.worker.grouped": "batchq.core.attempt",
    "batchq.workflow": "batchq.features.workflows.api",
}
#: Packages that exist only as the parent of an alias, and the name of that alias.
FORMER_PACKAGES = {"batchq.execution": "middleware", "batchq.importing": "handle"}


class _AliasImporter:
    """An import finder and loader that answers only for the names above."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name not in MOVED and name not in FORMER_PACKAGES:
            return None
        return ModuleSpec(name, self, is_package=name in FORMER_PACKAGES)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        if spec.name in FORMER_PACKAGES:
            return None
        module = import_module(MOVED[spec.name])
        # The import system is about to overwrite the module's own spec with that of the alias.
        spec.loader_state = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        if child := FORMER_PACKAGES.get(module.__name__):
            setattr(module, child, import_module(MOVED[f"{module.__name__}.{child}"]))
        elif module.__spec__ is not None and module.__spec__.name in MOVED:
            module.__spec__ = module.__spec__.loader_state


sys.meta_path.append(_AliasImporter())
