"""The start of the app that the tests of faulty handlers share."""

HEAD = """
import ctypes, resource

resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
# No prefetching: a crash would repeat finished jobs that were not acknowledged yet.
OPTIONS = dict(max_attempts=2, backoff=fixed(0.05), batch_claim=False)
KINDS = {}


def kind(function):
    KINDS[function.__name__] = function
    return function


@app.job(result=True, **OPTIONS)
def bad(name):
    note("S")
    return KINDS[name]()


@app.job
def work(n=0):
    note("S")
    note("E")

"""
