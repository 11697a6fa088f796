# The image of the worker. Build it with: docker build -t shop .
FROM python:3.13-slim

ENV PYTHONDONTWRITEBYTECODE=1 \
    PYTHONUNBUFFERED=1

WORKDIR /srv/shop

# List sqlalchemy-brooq, psycopg[binary] and your other dependencies, with their versions.
COPY requirements.txt .
RUN pip install --no-cache-dir -r requirements.txt

# The files belong to root, so the worker can't change them. List .env and .brooq/ in .dockerignore: they have secrets.
COPY . .
USER 10001:10001

ENV QUEUE_SHUTDOWN_GRACE=30s
STOPSIGNAL SIGTERM

# This runs inside the container, where it can reach /healthz. On a 503 response, Python exits with code 1.
HEALTHCHECK --interval=15s --timeout=5s --start-period=30s \
    CMD ["python", "-c", "from urllib.request import urlopen; urlopen('http://127.0.0.1:8090/healthz', timeout=4)"]

# Write these as lists. Otherwise a shell runs the worker and does not pass SIGTERM on.
ENTRYPOINT ["brooq-worker"]
CMD ["run", "jobs:queue", "--log-format", "json"]
