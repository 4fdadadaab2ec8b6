from django.test.runner import DiscoverRunner

from batchq.django import app


class Runner(DiscoverRunner):
    """Keeps the jobs of `manage.py test` in memory. Otherwise the next pool would run them."""

    def run_tests(self, *args, **kwargs):
        with app.testing():
            return super().run_tests(*args, **kwargs)
