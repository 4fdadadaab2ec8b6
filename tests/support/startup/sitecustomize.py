"""Moves the default spool, and raises the default timeouts so that a stalled machine does not look like an outage.

`tests/conftest.py` imports this module, and puts its folder on PYTHONPATH for the programs that tests start. Each
module of batchq is changed when the program imports it. A timeout that a test sets is left as it is. This module also
shortens the start of those programs.
"""

import gc
import os
import sys
from importlib.machinery import PathFinder, SourceFileLoader

PATIENT_S = 30

#: Timeouts that have no setting, by module.
CONSTANTS = {
    "batchq.celery.events": {"TIMEOUT_S": PATIENT_S},
    "batchq.celery.forwarding": {"TIMEOUT_S": PATIENT_S, "BRIEF_TIMEOUT_S": PATIENT_S},
    "batchq.cli.outbox": {"TIMEOUT_S": PATIENT_S},
    "batchq.cli.params": {"BRIEF_TIMEOUT": f"{PATIENT_S}s"},
    "batchq.features.outbox.location": {"TIMEOUT_S": PATIENT_S},
    "batchq.features.outbox.queries": {"BRIEF_TIMEOUT_S": PATIENT_S},
    "batchq.stores.fallback.producer": {"_FLUSH_TIMEOUT_S": PATIENT_S},
    "batchq.stores.redis.transport.connect": {"SINGLE_ATTEMPT_S": PATIENT_S},
    "batchq.webhooks.client": {"CONNECT_TIMEOUT_S": PATIENT_S, "BODY_TIMEOUT_S": PATIENT_S},
}


def set_constants(module):
    vars(module).update(CONSTANTS[module.__name__])


def set_default_spool(module):
    if path := os.environ.get("BATCHQ__TEST_DEFAULT_SPOOL"):
        module.SYSTEM_SPOOL = module.Path(path)


def set_store_defaults(module):
    module.RedisBase.__init__.__kwdefaults__.update(patience_s=PATIENT_S, socket_timeout_s=PATIENT_S)


def set_unset_settings(module):
    """Change the settings only on their way to the store, so that commands still show the real defaults."""
    from dataclasses import replace

    open_store, defaults = module.open_store, module.Settings()

    def open_patient_store(url, settings, **options):
        for name in ("enqueue_timeout", "socket_timeout"):
            field = f"{name}_ms"
            if name not in settings.sources and getattr(settings, field) == getattr(defaults, field):
                settings = replace(settings, **{field: PATIENT_S * 1000})
        return open_store(url, settings, **options)

    module.open_store = open_patient_store


CHANGES = {
    **dict.fromkeys(CONSTANTS, set_constants),
    "batchq.core.settings.config": set_default_spool,
    "batchq.stores.redis.base": set_store_defaults,
    "batchq.stores.factory": set_unset_settings,
}


class ChangingLoader(SourceFileLoader):
    def exec_module(self, module):
        super().exec_module(module)
        CHANGES[self.name](module)


class ChangingFinder:
    @staticmethod
    def find_spec(name, path=None, target=None):
        spec = PathFinder.find_spec(name, path) if name in CHANGES else None
        if spec is not None:
            spec.loader = ChangingLoader(name, spec.origin)
        return spec


class PlainRedis(SourceFileLoader):
    """Imports redis-py as on a host without OpenTelemetry, whose SDK would take a third of the time of that import.

    The app can still import the SDK. If it has already done so, redis-py gets it too.
    """

    @classmethod
    def find_spec(cls, name, path=None, target=None):
        if name != "redis" or "opentelemetry" in sys.modules:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is not None:
            spec.loader = cls(name, spec.origin)
        return spec

    def exec_module(self, module):
        sys.modules["opentelemetry"] = None
        try:
            super().exec_module(module)
        finally:
            del sys.modules["opentelemetry"]


def run_hidden_module():
    """Run the `sitecustomize` module that this one hides, such as a test's or Homebrew's."""
    here = os.path.dirname(__file__)
    if spec := PathFinder.find_spec("sitecustomize", [folder for folder in sys.path if folder != here]):
        module = type(sys)(spec.name)
        module.__file__ = spec.origin
        spec.loader.exec_module(module)


def collect_garbage_rarely():
    """Collections take a large part of a short program's time, which is mostly imports. Workers collect as usual."""
    usual = gc.get_threshold()
    gc.set_threshold(100_000)
    os.register_at_fork(after_in_child=lambda: gc.set_threshold(*usual))


collect_garbage_rarely()
sys.meta_path.insert(0, ChangingFinder)
if __name__ == "sitecustomize":
    # Most programs start in this way. The others, such as those of the manual and the budgets, import all of redis-py.
    if sys.orig_argv[1:3] == ["-m", "batchq"]:
        sys.meta_path.insert(0, PlainRedis)
    run_hidden_module()
    if "BATCHQ__TEST_APPLICATION" in os.environ:
        import application_libraries  # noqa: F401
