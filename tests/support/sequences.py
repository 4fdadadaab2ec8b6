"""An app whose sequences meet crashes, retries and limits, and the check of their order."""

APP = """
def run(sequence, number):
    note("S")
    job = current_job()
    if job.attempt == 1 and number == 3:
        os.kill(os.getpid(), signal.SIGKILL)
    if job.token == 1 and number == 5:
        raise Snooze(0.1)
    if job.attempt == 1 and number == 7:
        raise ValueError("the first attempt fails")
    if number == 10:
        hold()
    note("E")

app.job(name="prefetched", backoff=fixed(0.01))(run)
app.job(name="limited", backoff=fixed(0.01), limit=1)(run)
"""


def check_order(rig, sequences):
    """A job may be repeated, but never starts before the previous one has ended or after the next has started."""
    entries = rig.ledger.entries()
    for ids in sequences:
        events = [(ids.index(entry.job), entry.kind) for entry in entries if entry.job in ids]
        assert [number for number, _ in events] == sorted(number for number, _ in events)
        assert dict(events) == dict.fromkeys(range(len(ids)), "E")


def enqueue_sequences(app, queue="default"):
    def enqueue(name, number):
        handler = app.call("limited" if number % 4 == 2 else "prefetched")
        return handler.options(queue=queue, sequence=name, group=name in "ab" and "tenant").enqueue(name, number).id

    return [[enqueue(name, number) for number in range(20)] for name in "abc"]
