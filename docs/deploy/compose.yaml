# PostgreSQL, the migration and a worker. Put this file next to the Dockerfile, set POSTGRES_PASSWORD in .env, and run:
#   docker compose up --build --detach
# The password becomes part of a URL, so use only letters and digits.
services:
  db:
    image: postgres:18
    environment:
      POSTGRES_DB: shop
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?}
    volumes:
      - db:/var/lib/postgresql
    restart: unless-stopped
    # Check over TCP: while the image creates the database, a temporary server answers on the socket.
    healthcheck:
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, postgres]
      interval: 2s
      retries: 30

  migrate:
    build: .
    # With alembic, replace the next line with: entrypoint: [alembic, upgrade, head]
    command: [migrate]
    environment:
      DATABASE_URL: &url postgresql+psycopg://postgres:${POSTGRES_PASSWORD:?}@db/shop
    depends_on:
      db: {condition: service_healthy}
    healthcheck:
      disable: true

  worker:
    build: .
    command: [run, "jobs:queue"]
    environment:
      DATABASE_URL: *url
      QUEUE_WORKERS: "8"
      QUEUE_SHUTDOWN_GRACE: 30s
    depends_on:
      migrate: {condition: service_completed_successfully}
    restart: unless-stopped
    # QUEUE_SHUTDOWN_GRACE plus 15 seconds. The default of 10 is too short.
    stop_grace_period: 45s
    # This runs inside the container, so port 8090 is not published and cannot collide with a port of the host.
    healthcheck:
      test: [CMD, python, -c, "from urllib.request import urlopen; urlopen('http://127.0.0.1:8090/healthz', timeout=4)"]
      interval: 15s
      timeout: 5s
      start_period: 30s

volumes:
  db:
