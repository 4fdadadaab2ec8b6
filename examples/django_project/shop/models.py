import base64
import secrets

from django.db import models


class Order(models.Model):
    email = models.EmailField()
    receipt_sent = models.BooleanField(default=False)


def new_secret() -> str:
    return "whsec_" + base64.b64encode(secrets.token_bytes(32)).decode()


class Endpoint(models.Model):
    """A URL that gets a signed webhook for each order."""

    url = models.URLField(unique=True)
    secret = models.CharField(max_length=100, default=new_secret)
