"""A Flask shop that sends a receipt and webhooks after an order is committed. The pool imports this module.

In this folder, with batchq and its `webhooks` extra installed:

    pip install -r requirements.txt
    flask db upgrade
    flask add-endpoint http://127.0.0.1:8765/hook                  # optional: your receiver of webhooks
    batchq start -n 8                                              # terminal 1
    flask run --port 8000                                          # terminal 2
    curl -d email=ada@example.org http://127.0.0.1:8000/orders

After you edit .env or the code, run `batchq reload`. The jobs are in shop/jobs.py, and `pytest` runs the tests.
"""

from shop import create_app
from shop.jobs import app

__all__ = ["app"]

create_app()
