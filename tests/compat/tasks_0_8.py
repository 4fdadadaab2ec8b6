"""The application with a handler for each kind of limit. The windows outlast the age of a restored snapshot."""

from tasks import app, block, record

from batchq import Breaker, Limit

app.limit_queue("rated_queue", rate="1/d")


@app.job(limit=1, backoff=[0.01], batch_claim=False)
def by_lock(label):
    block(label)


@app.job(rate="1/d")
def by_rate(label):
    record(label)


@app.job(rate="1/d", key=lambda label: "north")
def by_key(label):
    record(label)


@app.job(limits=[Limit(rate="10/d", cost=lambda label: 6, name="tokens")])
def by_cost(label):
    record(label)


@app.job(limits=[Limit(limit=5, keeps_turn=True), Limit(rate="1/d", name="second")])
def by_second_limit(label):
    record(label)


@app.job(breaker=Breaker(failures=1))
def by_breaker(label):
    record(label)


@app.job
def by_override(label):
    record(label)


@app.job
def by_queue(label):
    record(label)
