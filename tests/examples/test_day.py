"""Each framework's example goes through a day on PostgreSQL and Redis, with eight workers."""

import re
from collections import Counter
from contextlib import ExitStack, closing

import psutil
import pytest

from batchq import App
from tests.examples.mail_server import mail_server
from tests.examples.projects import SHOPS, Project
from tests.support.dependencies import require
from tests.support.receiver import Receiver
from tests.support.waiting import until

pytestmark = pytest.mark.slow

OPEN_TRANSACTIONS = """
select query from pg_stat_activity where datname = current_database() and state like 'idle in transaction%'
"""

#: The example opens its sessions with `async with`, but many projects reuse their dependency like this.
JOB_WITH_DEPENDENCY = """

@app.job(max_attempts=1)
async def refund(order_id: int) -> None:
    from .database import get_session

    async for session in get_session():
        await session.execute(update(Order).filter_by(id=order_id).values(paid=False))
        raise ConnectionError("the bank is down")
"""

#: A line in the project's format, or in batchq's own. The group is its message.
LOG_LINE = re.compile(r"^\d{4}-\S+ (?:\S+ [A-Z]+ [\w.]+:|[a-z]+) (.*)$", re.MULTILINE)


class Day:
    """Collects the faults that do not prevent the next step, so that one run reports all of them."""

    def __init__(self, stack, project, database, app):
        self.project = project
        self.database = database
        self.app = app
        self.faults = {}
        self.orders = {}
        self.mail = stack.enter_context(mail_server())
        self.healthy = stack.enter_context(closing(Receiver()))
        self.prepare_project()
        self.secret = project.add_endpoint(f"{self.healthy.url}/hook")
        self.post_order = stack.enter_context(project.serving())
        self.log = stack.enter_context(project.running(project.documented("batchq start -n 8"), "pool.log"))

    def prepare_project(self):
        project = self.project
        url = self.database.url
        if project.name == "django_project":
            url = url.replace("+psycopg", "")
        project.append(".env", f"DATABASE_URL={url}\nSMTP_HOST=127.0.0.1\nSMTP_PORT={self.mail.port}\n")
        if project.name == "fastapi_project":
            project.append("shop/jobs.py", JOB_WITH_DEPENDENCY)
        # A request that timed out would free its worker and its connection, and so hide a fault.
        [jobs] = [path for path in project.folder.glob("shop/*.py") if "webhooks.register(" in path.read_text()]
        jobs.write_text(jobs.read_text().replace("secrets=secrets_of,", "secrets=secrets_of, timeout=3600,"))
        project.migrate()

    def order(self, email):
        answer = self.post_order(email).raise_for_status().json()
        self.orders[answer["order"]] = email
        return answer

    def serve_customers(self, count):
        for _ in range(count):
            self.order(f"customer{len(self.orders)}@example.org")
        self.wait_for_jobs()

    def wait_for_jobs(self):
        until(lambda: len(self.mail.messages) >= len(self.orders), "every order has its receipt")
        until(lambda: len(self.healthy.got) >= len(self.orders), "the healthy receiver has every order")

    def check_transactions(self, when):
        try:
            until(lambda: not self.database.execute(OPEN_TRANSACTIONS), "no transaction is open")
        except AssertionError:
            self.faults[f"open transactions {when}"] = self.database.execute(OPEN_TRANSACTIONS)

    def edit_dotenv_and_reload(self):
        assert {message["From"] for message in self.mail.messages} == {"shop@example.org"}
        dotenv = self.project.folder / ".env"
        dotenv.write_text(dotenv.read_text().replace("shop@example.org", "sales@example.org"))
        master = re.search(r"started .* pid=(\d+)", self.log.read_text())[1]
        old_workers = psutil.Process(int(master)).children()
        self.project.run(f"{self.project.batchq} reload")
        until(lambda: not any(worker.is_running() for worker in old_workers), "the old workers have ended")
        self.serve_customers(10)
        senders = {message["From"] for message in self.mail.messages[-10:]}
        if senders != {"sales@example.org"}:
            self.faults["senders after the reload"] = senders

    def fail_inside_a_transaction(self):
        self.mail.refused = ("busy@example.org",)
        answer = self.order("busy@example.org")
        until(lambda: f"retried queue=mail job={answer['job']}" in self.log.read_text(), "the receipt has failed")
        self.check_transactions("after a failed job")
        self.mail.refused = ()
        # The retry sends the receipt only if the failed attempt was rolled back.
        self.wait_for_jobs()

    def deliver_beside_a_hanging_receiver(self):
        with closing(Receiver()) as hanging:
            self.project.add_endpoint(f"{hanging.url}/slow/3600")
            self.serve_customers(30)
            until(lambda: len(hanging.got) == 2, "two deliveries hang")
            self.check_transactions("while a receiver hangs")
            # A later delivery would run a worker's event loop, which the next step needs to be idle.
            self.project.run(f"{self.project.batchq} pause webhooks")

    def fail_inside_a_dependency(self):
        ref = self.app.enqueue("refund", [1])
        until(lambda: ref.status() == "dead", "the refund has failed")
        self.check_transactions("after a job left its dependency")

    def check_log(self):
        messages = Counter(LOG_LINE.findall(self.log.read_text()))
        assert {f"Sent the receipt for order {order}" for order in self.orders} <= set(messages)
        assert {"started", "reloaded", "retried", "stopped"} <= {message.split()[0] for message in messages}
        # The pool describes itself at its start, and again after the reload.
        [description] = [message for message in messages if message.startswith("serving ")]
        messages[description] -= 1
        if repeated := {message.split()[0] for message, count in messages.items() if count > 1}:
            self.faults["repeated log lines"] = repeated
        if warnings := re.findall("session_left_open|fork_unsafe", self.log.read_text()):
            self.faults["warnings"] = warnings


@pytest.mark.parametrize("name", SHOPS)
def test_day_leaves_no_transaction_open_and_logs_each_line_once(name, tmp_path, postgres, redis_server, prefix):
    require("standardwebhooks")
    from standardwebhooks import Webhook

    project = Project(name, tmp_path, BATCHQ_PREFIX=prefix)
    project.append(".env", f"BATCHQ_URL={redis_server.url}\n")
    with App(redis_server.url, prefix=prefix) as app, ExitStack() as stack:
        day = Day(stack, project, postgres, app)
        day.serve_customers(20)
        day.check_transactions("after the first orders")
        day.edit_dotenv_and_reload()
        day.fail_inside_a_transaction()
        day.deliver_beside_a_hanging_receiver()
        if name == "fastapi_project":
            day.fail_inside_a_dependency()
    day.check_log()

    assert sorted(message["To"] for message in day.mail.messages) == sorted(day.orders.values())
    events = [Webhook(day.secret).verify(request.body, request.headers) for request in day.healthy.got]
    assert sorted(event["order"] for event in events) == list(day.orders)
    assert postgres.execute("select count(*) from batchq_outbox") == [(0,)]
    assert day.faults == {}
