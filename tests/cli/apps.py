"""The source code of the apps that several command tests load."""

APP = """
from batchq import App, exponential
app = App()

@app.job(max_attempts=3, backoff=exponential(2.0, cap=60, jitter=0))
def deliver(): ...

@app.job
def plain(): ...
"""

SHOP_APP = """
from batchq.app import App
app = App()
other = 7
def make(): ...
@app.job(queue="mail", timeout=30, max_attempts=8)
def deliver(url): ...
@app.job(result=60)
async def fetch(url): ...
"""

#: Handlers for `Rig.app`, which adds the imports and the app.
POOL_APP = """
@app.job
def work(seconds=0.0):
    note("S")
    time.sleep(seconds)
    note("E")


@app.job(max_attempts=1)
def fails():
    note("S")
    raise ValueError("no")


@app.job(max_attempts=2, backoff=fixed(0.05), result=0.5)
def mixed(n):
    note("S")
    if n % 10 == 3 and current_job().attempt == 1 or n % 100 == 7:
        raise ValueError("no")
    note("E")
    return n


@app.job(max_attempts=1)
def leaks_url():
    raise RuntimeError("can't reach " + os.environ["BATCHQ_URL"])
"""
