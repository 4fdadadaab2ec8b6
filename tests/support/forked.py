"""Runs short commands in processes forked from a server that has already imported batchq.

Each command has its own process, arguments, environment, working directory and streams. Only the imports are shared,
and they are most of the cost.
"""

import multiprocessing
import os
import sys
import tempfile
from pathlib import Path

CONTEXT = multiprocessing.get_context("forkserver")


def run_forked(args, stdin, cwd, env, timeout):
    """Return the exit code, stdout and stderr of `batchq ARGS`."""
    CONTEXT.set_forkserver_preload(["tests.support.preloaded", __name__])
    with tempfile.TemporaryDirectory() as folder:
        streams = [Path(folder, name) for name in ("in", "out", "err")]
        streams[0].write_bytes(stdin)
        process = CONTEXT.Process(target=command, args=(args, streams, cwd, env))
        process.start()
        try:
            process.join(timeout)
            assert process.exitcode is not None, f"batchq {args} did not finish"
        finally:
            process.kill()
        return process.exitcode, streams[1].read_bytes(), streams[2].read_bytes()


def command(args, streams, cwd, env):
    from batchq.cli import main

    for fd, path in enumerate(streams):
        os.dup2(os.open(path, os.O_RDWR | os.O_CREAT), fd)
    sys.stdin = os.fdopen(0, encoding="utf-8", errors="surrogateescape", closefd=False)
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    sys.argv = ["batchq", *args]
    sys.exit(main())
