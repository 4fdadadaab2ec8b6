import os
from pathlib import Path

from dotenv import load_dotenv

BASE_DIR = Path(__file__).resolve().parents[1]
# The flask command loads this file by itself, but batchq and gunicorn do not.
load_dotenv(BASE_DIR / ".env")

SQLALCHEMY_DATABASE_URI = os.environ.get("DATABASE_URL", f"sqlite:///{BASE_DIR / 'shop.db'}")
SQLALCHEMY_ENGINE_OPTIONS = {"pool_pre_ping": True}

MAIL_FROM = os.environ["MAIL_FROM"]
SMTP_HOST = os.environ.get("SMTP_HOST", "")
SMTP_PORT = int(os.environ.get("SMTP_PORT", "25"))

BATCHQ = {
    "url": os.environ.get("BATCHQ_URL"),
    "spool": os.environ.get("BATCHQ_SPOOL") or BASE_DIR / "var" / "spool",
    "timeout": "30s",
}
WEBHOOKS_ALLOW = os.environ.get("WEBHOOKS_ALLOW", "")

LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"default": {"format": "%(asctime)s %(levelname)s %(name)s: %(message)s"}},
    "handlers": {
        "wsgi": {
            "class": "logging.StreamHandler",
            "stream": "ext://flask.logging.wsgi_errors_stream",
            "formatter": "default",
        }
    },
    "root": {"handlers": ["wsgi"], "level": "INFO"},
}
