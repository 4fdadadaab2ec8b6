"""batchq on Redis, with a history that has no arguments."""

PACKAGES = ()
ABOUT = {"default": "batchq start -n N --history minimal"}
BEST: dict[str, str] = {}
NOTE = "The history has no arguments, results, error messages or log lines."
ASKED = ("drain", "prompt", "record", "order", "push", "pull_request")

from peers.adapters import batchq  # noqa: E402

Producer = batchq.Producer


def fleet(workers: int) -> list[list[str]]:
    return [[*command, "--history", "minimal"] for command in batchq.fleet(workers)]
