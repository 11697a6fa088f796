"""Flask applications with a queue."""

from __future__ import annotations

from typing import Any

from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import NullPool

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.contrib.flask import init_app

db = SQLAlchemy(engine_options={"poolclass": NullPool})


def create_app(queue: brooq.Queue, url: Any, name: str = "shop") -> Flask:
    """Return an application that uses *queue* and the database at *url*."""
    app = Flask(name)
    app.config["SQLALCHEMY_DATABASE_URI"] = url
    db.init_app(app)
    init_app(queue, app, db)
    return app
