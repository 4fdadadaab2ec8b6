from typing import Any

from django.core.management import BaseCommand, CommandParser

from shop.models import Endpoint


class Command(BaseCommand):
    help = "Send webhooks to a URL, and print the secret that signs them."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("url")

    def handle(self, *args: Any, url: str, **options: Any) -> None:
        endpoint, _ = Endpoint.objects.get_or_create(url=url)
        self.stdout.write(endpoint.secret)
