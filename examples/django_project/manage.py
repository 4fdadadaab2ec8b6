"""A Django shop that sends a receipt and webhooks after an order is committed, and digests on a schedule.

In this folder, with batchq and its `webhooks` extra installed:

    pip install -r requirements.txt
    python manage.py migrate
    python manage.py add_endpoint http://127.0.0.1:8765/hook       # optional: your receiver of webhooks
    python manage.py batchq start -n 8                             # terminal 1
    python manage.py runserver                                     # terminal 2
    curl -d email=ada@example.org http://127.0.0.1:8000/orders

Open http://127.0.0.1:8000/digest to choose when you get a digest. After you edit .env or the code, run
`python manage.py batchq reload`. The jobs are in shop/tasks.py, and `pytest` runs the tests.
"""

import os

from django.core.management import execute_from_command_line

if __name__ == "__main__":
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
    execute_from_command_line()
