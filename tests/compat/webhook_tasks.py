"""The application with webhook delivery through a test's proxy, for 0.3.0 and later."""

import os

from tasks import app

from batchq import webhooks

deliver = webhooks.register(app, private=True, ordered=True, proxy=os.environ.get("WEBHOOK_PROXY"))
