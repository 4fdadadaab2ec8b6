"""The actions that submit the form for arguments."""

from datetime import timedelta
from typing import Any, Literal

from batchq.client.refs import JobRef
from batchq.core.formats.states import ResultCode, State
from batchq.core.formats.steps import requeue_entry
from batchq.core.reporting.masking import digest
from batchq.core.reporting.status import is_editable
from batchq.dashboard import run_again
from batchq.dashboard.context import Context
from batchq.dashboard.forms import ArgumentForm, explaining, split, why_not_editable
from batchq.dashboard.rendering import url
from batchq.dashboard.results import NOT_REQUEUED, ActionResult
from batchq.errors import ConfigError, JobTooLarge
from batchq.features.history.queries import RunFilter
from batchq.job import Edit, Job, new_id

_STEPS: tuple[Literal["keep", "discard"], ...] = ("keep", "discard")


def enqueue(context: Context) -> ActionResult:
    app, params, name = context.app, context.params, context.required("job")
    form = ArgumentForm(app.registry, name)
    arguments = form.read(context.form)
    delay = timedelta(milliseconds=context.duration_ms("delay")) if "delay" in params else None
    priority = context.number("priority", 0, -100, 100) if "priority" in params else None
    job_id = _job_id(context)
    form.check(arguments)
    with explaining(arguments):
        args, kwargs = split({key: one.value for key, one in arguments.items()})
        options: dict[str, Any] = {"queue": params.get("queue"), "priority": priority, "delay": delay}
        ref = app.enqueue(name, args, kwargs, job_id=job_id, when_full="raise", **options)
    return _describe(ref, job_id)


def enqueue_again(context: Context) -> ActionResult:
    """Like a requeue, this skips the enqueue hooks, which would replace the job's metadata with the operator's."""
    app, job = context.app, _ended_job(context)
    form = ArgumentForm(app.registry, job.job, job)
    arguments, job_id = form.read(context.form), _job_id(context)
    checked = form.check(arguments)
    with explaining(arguments, form.secrets):
        copy = run_again.copy_of(job, checked, job_id, app.registry)
    if len(copy.row) > app.settings.max_payload_bytes:
        raise JobTooLarge(f"This job takes {len(copy.row)} bytes, but max_payload is {app.settings.max_payload_bytes}.")
    sent_id, created, spooled = app.producer.send_one(job.queue, copy, "raise")
    return _describe(JobRef(app, sent_id, job.queue, created=created, spooled=spooled), job_id)


def _ended_job(context: Context) -> Job:
    job_id = context.required("id")
    job = context.raw_store.get(context.queue, job_id)
    if job is not None and job.state is State.COMPLETED:
        why = run_again.why_not_repeatable(context, job)
    elif runs := context.runs(RunFilter(job_id=job_id, queue=context.queue, removals=True), 2):
        job, why = run_again.recorded_call(context, runs)
    else:
        raise ConfigError("The history no longer has this job.")
    if why:
        raise ConfigError(why)
    return job


def _job_id(context: Context) -> str:
    """Return an id that is the same whenever one form is submitted with the same contents."""
    return f"{context.params.get('form') or new_id()}-{digest(repr(sorted(context.form.items())))}"


def _describe(ref: JobRef[Any], job_id: str) -> ActionResult:
    link = url("job", queue=ref.queue, id=ref.id)
    if ref.spooled:
        return ActionResult(f"Job {ref.id} waits in this host's spool until the store is available.")
    if ref.created:
        return ActionResult(f"Enqueued job {ref.id}.", link=link)
    if ref.id == job_id:
        return ActionResult(f"This form has already enqueued job {ref.id}.", changed=False, link=link)
    return ActionResult(f"Nothing was enqueued, because job {ref.id} has the same unique key.", changed=False)


def edit(context: Context) -> str | ActionResult:
    """Requeue a dead or parked job with other arguments."""
    job = context.raw_store.get(context.queue, context.required("id"))
    if job is None or not is_editable(job):
        raise ConfigError("Only a dead or parked job can be edited.")
    if reason := why_not_editable(job, context.redactor):
        raise ConfigError(f"{reason} Edit them with batchq requeue.")
    form = ArgumentForm(context.app.registry, job.job, job)
    call = form.check(form.read(context.form)).stored
    restart = requeue_entry(context.choice("steps", _STEPS, "") if job.has_steps else None)
    code = context.app._requeue(job.id, job.queue, Edit(call.args, call.kwargs, restart, call.typed))
    if code is not ResultCode.OK:
        raise ConfigError(f"The job was not requeued: it has {NOT_REQUEUED}.")
    message = "Requeued the job with its new arguments."
    return ActionResult(f"{message} {warning}", changed=False) if (warning := form.other_code_warning()) else message
