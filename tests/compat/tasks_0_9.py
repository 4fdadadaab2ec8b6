"""The application with the handlers whose data needs 0.9.0 or later."""

from tasks import app, record

from batchq import Breaker, Dead


@app.job(queue="woken", breaker=Breaker(failures=1))
def follow_circuit(label):
    record(label)


@app.job
def stock(label, amount):
    if label == "unknown":
        raise Dead("no such article")
