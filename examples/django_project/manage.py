"""A Django project that sends a receipt after an order is committed, and digests on a schedule. It needs no broker.

    python manage.py migrate --run-syncdb
    python manage.py batchq start -n 1                             # terminal 1
    python manage.py runserver                                     # terminal 2
    curl -d email=ada@example.org http://127.0.0.1:8000/orders

Open http://127.0.0.1:8000/digest to choose when you get a digest.

See settings.py, shop/tasks.py and shop/views.py.
"""

import os

from django.core.management import execute_from_command_line

if __name__ == "__main__":
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
    execute_from_command_line()
