"""A Litestar application with the dashboard under /queue for staff users. `app` works with any ASGI framework.

export DATABASE_URL=postgresql+psycopg://shop@localhost/shop
export SECRET_KEY=$(openssl rand -hex 32)
brooq-worker migrate
uvicorn dashboard_litestar:app
"""

from __future__ import annotations

import os
from typing import Any
from wsgiref.types import WSGIEnvironment

from a2wsgi import WSGIMiddleware
from itsdangerous import BadSignature, URLSafeSerializer
from litestar import Litestar, Request, post
from litestar.response import Redirect
from sqlalchemy import create_engine
from werkzeug.http import parse_cookie

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.web import Grant, Role, create_app

STAFF = {"ada": Role.WRITE, "bob": Role.READ}

engine = create_engine(os.environ["DATABASE_URL"])
queue = brooq.Queue(engine)
signer = URLSafeSerializer(os.environ["SECRET_KEY"])


@post("/login")
async def log_in(request: Request[Any, Any, Any]) -> Redirect:
    # A real login would check a password.
    response = Redirect("/queue/", status_code=303)
    response.set_cookie("user", str(signer.dumps(request.query_params["user"])), httponly=True)
    return response


def authorize_staff(environ: WSGIEnvironment) -> Grant | None:
    try:
        user = signer.loads(parse_cookie(environ)["user"])
    except (KeyError, BadSignature):
        return None
    return Grant(STAFF[user], user) if user in STAFF else None


site = Litestar([log_in])
wsgi_app: Any = create_app(queue, authorize=authorize_staff, masks=["password"])
dashboard = WSGIMiddleware(wsgi_app)


async def app(scope: Any, receive: Any, send: Any) -> None:
    if scope["type"] == "http" and f"{scope['path']}/".startswith("/queue/"):
        await dashboard(scope | {"root_path": "/queue"}, receive, send)
    else:
        await site(scope, receive, send)
