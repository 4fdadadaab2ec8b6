from contextlib import nullcontext

from django.contrib.auth.models import User
from django.core.management import BaseCommand, call_command
from django.db import connection

from batchq.django import app
from stock.models import Category


class Command(BaseCommand):
    help = "Create the database, two customers and three categories, and run the site with a pool of workers."

    def add_arguments(self, parser):
        parser.add_argument("--port", type=int, default=8000)
        parser.add_argument("--workers", type=int, default=2, help="Use 0 if you start the pools yourself.")

    def handle(self, *args, port, workers, **options):
        call_command("migrate", verbosity=0)
        call_command("migrate", run_syncdb=True, verbosity=0)
        if connection.vendor == "sqlite":
            # Pages can then read while the workers write.
            connection.cursor().execute("PRAGMA journal_mode=WAL")
        for name in ("acme", "initech"):
            if not User.objects.filter(username=name).exists():
                User.objects.create_user(name, password="demo")
        for name in ("Garden", "Tools", "Toys"):
            Category.objects.get_or_create(name=name)
        connection.close()
        with app.pool(workers, isolated=False, wait=False) if workers else nullcontext():
            call_command("runserver", f"127.0.0.1:{port}", use_reloader=False)
