"""A Celery project on batchq, for 0.3.0 and later."""

from celery import Celery

app = Celery("shop")
app.conf.update(broker_transport="batchq.celery:Transport", accept_content=["json", "pickle"])


@app.task(name="add")
def add(x, y):
    with open("runs.log", "a") as log:
        log.write(f"{x} + {y}\n")
    return x + y
