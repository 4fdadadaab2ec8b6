"""`batchq signal`: sends a signal to a job with durable steps."""

import click

from batchq.cli.enqueue import read_json
from batchq.cli.exits import flush, say
from batchq.cli.output import clean, json_line, write
from batchq.cli.params import open_app, takes_json, takes_queue, takes_store
from batchq.core.formats.steps import MAX_SIGNAL_BYTES
from batchq.errors import SignalRefused
from batchq.features.steps.queries import has_timed_out, renamed_wait_hint, saved_steps
from batchq.job import Job


@click.command("signal")
@click.argument("job_id", metavar="ID")
@click.argument("name")
@click.argument("value_text", metavar="[JSON]", required=False)
@click.option("--idempotency-key", metavar="KEY", help="Send nothing if the job has had this signal with this key.")
@takes_queue
@takes_json
@takes_store
def signal(
    job_id: str,
    name: str,
    value_text: str | None,
    idempotency_key: str | None,
    queue: str | None,
    as_json: bool,
    url: str | None,
    prefix: str | None,
) -> None:
    """Send the signal NAME to the job ID, whether or not the job is waiting for it yet.

    The job's wait_for(NAME) returns the JSON value, which is null by default. Use - to read it from stdin.
    Exits with 1 if the job is unknown, has ended or has too many signals. A repeated key is not an error.

    \b
    batchq signal order-42 approval '{"by": "finance"}'
    batchq signal order-42 paid --idempotency-key evt_81
    """
    value = read_json("JSON", value_text, object, "a value", MAX_SIGNAL_BYTES)
    answer = {"id": clean(job_id), "name": clean(name)}
    with open_app(url, prefix) as app:
        try:
            if not (job_id and job_id.isprintable()):
                raise SignalRefused(f"The signal was not sent, because job {clean(job_id):.200} is not in any queue.")
            job = (ref := app.ref(job_id, queue)).get()
            is_late = job is not None and has_timed_out(app.store, job, name)
            hint = renamed_wait_hint(job, saved_steps(app.store, job).steps) if job else ""
            is_sent = ref.signal(name, value, idempotency_key=idempotency_key)
        except SignalRefused as error:
            if as_json:
                json_line(answer | {"sent": False, "reason": error.reason})
                flush()
            raise
    if as_json:
        json_line(answer | ({"sent": True} if is_sent else {"sent": False, "reason": "duplicate"}))
    else:
        write(f"{job_id}  {'sent' if is_sent else 'already sent with this key'}\n")
    if is_sent and job is not None:
        _note_if_kept_for_later(job, name, hint, is_late=is_late)


def _note_if_kept_for_later(job: Job, name: str, hint: str, *, is_late: bool) -> None:
    if is_late:
        flush()
        say(f"batchq: the wait for {name!r} has timed out, so only a later wait can receive this signal")
    elif job.waits_for and name not in job.waits_for:
        flush()
        say(f"batchq: the job waits for {' or '.join(map(repr, job.waits_for))}, so this signal is kept for later")
        if hint:
            say(f"batchq: {clean(hint)}")
