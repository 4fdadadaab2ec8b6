"""The application with the handlers, the hook and the schedule that need 0.3.0 or later."""

from tasks import app, block, record

from batchq import Breaker, Dead, Limit, current_job

app.schedule(app.call("fail_once").options(queue="outcomes"), name="failing", cron="@yearly", args=["failing"])


@app.on_dead
def notify(job):
    if job.queue == "hooks":
        block(f"on_dead-{job.id}")


@app.job(batch_claim=False)
def pause_queue(label):
    app.pause(current_job().queue)


@app.job
def invoice(label, customer):
    print(f"Billing customer {customer}")
    current_job().annotate(invoice=f"INV-{customer}")
    return {"total": 12.5}


@app.job(result=86_400)
def load(label, amount):
    if amount < 0:
        raise Dead("negative amount")
    record(f"{label}: {amount}")
    return amount


@app.job(breaker=Breaker(failures=1, reset=600, give_up=1800))
def impatient(label):
    raise ConnectionError("unreachable")


@app.job(limits=[Limit(rate="1/d", name="tenant", key=lambda label: label.partition("-")[0])])
def daily(label):
    record(label)
