"""Receives webhooks from Twilio, Paddle, Zoom, Microsoft Graph, Meta and SendGrid. Each has a file in this folder.

Remove the sources that you do not need from sources.toml, and set the variables that the others name. Then:

    pip install starlette uvicorn "twilio>=9.14" paddle-python-sdk sendgrid
    export BATCHQ_APP=tasks:app
    batchq ingress --sources sources.toml    # terminal 1
    batchq start -n 1                        # terminal 2

Add nginx.conf to your server, and give each provider its URL, such as https://example.org/q/webhooks/twilio.
"""

from batchq import App, current_job, exponential

app = App(max_payload="6MiB")  # Twice the largest max_body.


def handle(body: str, headers: dict[str, str]) -> None:
    print("received", current_job().id)


for provider in ("twilio", "paddle", "zoom", "graph", "meta", "sendgrid"):
    # The provider has had its answer and will not send the event again, so retry for about 20 hours.
    app.job(name=provider, queue="webhooks", max_attempts=30, backoff=exponential("5s"))(handle)
