"""batchq on Redis, with a history that has no arguments."""

import os

PACKAGES = ()
ABOUT = {"default": "batchq start -n N with history=minimal"}
BEST: dict[str, str] = {}
NOTE = "The history has no arguments, results, error messages or log lines."
ASKED = ("drain", "order", "push", "pull_request")

os.environ["BATCHQ_HISTORY"] = "minimal"

from peers.adapters.batchq import Producer, fleet  # noqa: E402, F401
