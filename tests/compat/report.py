"""Describe stored data through the public interface, so that the last release can run this code too."""

import dataclasses
import json

#: Fields of schedules and imports that depend on the current time.
VOLATILE = ("state", "next_ms", "due_ms", "overdue_ms")


def describe(app, deployment):
    queues = app.stats()["queues"]
    found = {
        "jobs": {job.id: dataclasses.asdict(job) for job in app.jobs()},
        "queues": {name: {k: v for k, v in queue.items() if not k.endswith("_ms")} for name, queue in queues.items()},
    }
    found["batches"] = {batch.name: dataclasses.asdict(batch) for batch in app.batches()}
    found["gates"] = describe_limiters(app, "limits")
    found["workflows"] = {
        flow["name"]: flow | {"steps": {step.id: step.as_dict() for step in app.get_workflow(flow["id"]).steps()}}
        for flow in deployment.json("workflows")
    }
    found["schedules"] = {info["name"]: stable_fields(info) for info in deployment.json("schedules")}
    found |= describe_0_3(app, deployment)
    found |= describe_0_4(app)
    return json.loads(json.dumps(found, default=str))


def stable_fields(record):
    return {name: value for name, value in record.items() if name not in VOLATILE}


def describe_limiters(app, queue):
    return {gate.name: [gate.busy, gate.waiting, gate.limit, gate.rate] for gate in app.limits(queue)}


def describe_0_3(app, deployment):
    handlers = json.loads(deployment.cli("handlers", "--since", "1d", "-q", "history", "--json"))["handlers"]
    imports = [one for one in deployment.json("imports") if one.get("id")]
    return {
        "named_limiters": describe_limiters(app, "named"),
        "backlogs": {one["queue"]: one for one in deployment.json("groups")},
        "outcomes": sorted(f"{run.queue} {run.job_id} {run.outcome}" for run in app.runs(limit=1000)),
        "runs": {f"{run.job_id} {run.token}": run.as_dict() for run in app.runs(queue="history")},
        "handlers": {one["handler"]: one["total"] for one in handlers},
        "imports": {one["source"]: stable_fields(app.get_import(one["id"]).progress().as_dict()) for one in imports},
    }


def describe_step(step):
    # The state of a sleep depends on the current time.
    state = "waiting" if step.key.kind == "sleep" else step.state
    return [step.label, state, step.started_ms, step.ended_ms, step.value]


def describe_0_4(app):
    saved = {job.id: app.steps(job.id) for job in app.jobs(queue="durable")}
    return {
        "steps": {job_id: [describe_step(step) for step in one.steps] for job_id, one in saved.items()},
        "signals": {
            job_id: [[signal.name, signal.key, signal.sent_ms, signal.value] for signal in one.signals]
            for job_id, one in saved.items()
        },
        "overridden_limiters": describe_limiters(app, "overridden"),
        "overrides": {limiter.name: limiter.override for limiter in app.limits("overridden")},
    }
