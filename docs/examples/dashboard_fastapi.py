"""A FastAPI application with the dashboard under /queue for staff users.

export DATABASE_URL=postgresql+psycopg://shop@localhost/shop
export SECRET_KEY=$(openssl rand -hex 32)
brooq-worker migrate
uvicorn dashboard_fastapi:app
"""

from __future__ import annotations

import os
from wsgiref.types import WSGIEnvironment

from fastapi import FastAPI
from fastapi.responses import RedirectResponse
from itsdangerous import BadSignature, URLSafeSerializer
from sqlalchemy.ext.asyncio import create_async_engine
from werkzeug.http import parse_cookie

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.contrib.fastapi import mount_dashboard
from sqlalchemy_brooq.web import Grant, Role

STAFF = {"ada": Role.WRITE, "bob": Role.READ}

app = FastAPI()
engine = create_async_engine(os.environ["DATABASE_URL"])
queue = brooq.Queue(engine)
signer = URLSafeSerializer(os.environ["SECRET_KEY"])


@app.post("/login")
async def log_in(user: str) -> RedirectResponse:
    # A real login would check a password.
    response = RedirectResponse("/queue/", 303)
    response.set_cookie("user", str(signer.dumps(user)), httponly=True, samesite="lax")
    return response


def authorize_staff(environ: WSGIEnvironment) -> Grant | None:
    try:
        user = signer.loads(parse_cookie(environ)["user"])
    except (KeyError, BadSignature):
        return None
    return Grant(STAFF[user], user) if user in STAFF else None


# The dashboard is a WSGI application. It runs in threads and does not block the event loop.
mount_dashboard(app, queue, "/queue", authorize=authorize_staff, masks=["password", "card.number"])
