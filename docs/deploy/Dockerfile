# The image of the worker. Build it with: docker build -t shop .
# Run it with: docker run --detach --env DATABASE_URL --stop-timeout 45 shop
FROM python:3.13-slim

# Use the Python of the image, so give FROM your project's version. The worker could not read one that uv downloads.
ENV PYTHONUNBUFFERED=1 \
    UV_COMPILE_BYTECODE=1 \
    UV_PYTHON_DOWNLOADS=never \
    PATH=/srv/shop/.venv/bin:$PATH

# An init process passes on signals from the first moment, before the supervisor has started.
RUN apt-get update && apt-get install -y --no-install-recommends tini && rm -rf /var/lib/apt/lists/*
RUN pip install --no-cache-dir uv
WORKDIR /srv/shop

# List .venv, .env and .brooq in .dockerignore. The last two have secrets.
COPY . .
RUN uv sync --frozen --no-dev --no-cache

# The files belong to root, so the worker can't change them.
USER 10001:10001

ENV QUEUE_SHUTDOWN_GRACE=30s
STOPSIGNAL SIGTERM

# This runs inside the container, where it can reach /healthz. On a 503 response, Python exits with code 1.
HEALTHCHECK --interval=15s --timeout=5s --start-period=30s \
    CMD ["python", "-c", "from urllib.request import urlopen; urlopen('http://127.0.0.1:8090/healthz', timeout=4)"]

# Write these as lists. Otherwise a shell runs the worker and does not pass SIGTERM on.
ENTRYPOINT ["tini", "-s", "--", "brooq-worker"]
CMD ["run", "jobs:queue", "--log-format", "json"]
