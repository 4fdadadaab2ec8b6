"""A Django site where customers upload their stock as CSV or xlsx, and correct the rows that fail.

    python manage.py demo

Open http://127.0.0.1:8000, sign in as acme or initech with the password demo, and upload products.csv.
The import is in stock/tasks.py, and the pages are in stock/views.py. With pytest-django, `pytest` runs the tests.

With several hosts, set BATCHQ_URL to a Redis, and run `python manage.py batchq start` on each. They must share the
database, Django's file storage and the variable SECRET_KEY.
"""

import os

from django.core.management import execute_from_command_line

if __name__ == "__main__":
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
    execute_from_command_line()
