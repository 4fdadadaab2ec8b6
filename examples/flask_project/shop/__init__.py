from logging.config import dictConfig
from typing import Any

from flask import Flask
from flask_migrate import Migrate

from . import config, jobs, views
from .models import db

dictConfig(config.LOGGING)


def create_app(overrides: dict[str, Any] | None = None) -> Flask:
    web = Flask(__name__)
    web.config.from_object(config)
    web.config.update(overrides or {})
    db.init_app(web)
    Migrate(web, db)
    jobs.init_app(web)
    web.register_blueprint(views.blueprint)
    return web
