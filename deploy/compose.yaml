# A web server, a pool, Redis and the dashboard. See docs/deploy.md.
# Copy this file to your project's top folder, whose name keeps its volumes apart from those of other projects.
#   export DASHBOARD_LOGIN=USER:PASSWORD
#   docker compose up --build
x-app: &app
  build: {context: ., dockerfile: deploy/Dockerfile}
  restart: unless-stopped
  depends_on: [redis]
  # The image does not contain this file.
  env_file: [{path: .env, required: false}]
  # A `url` or `spool` in your code overrides these.
  environment: &environment
    BATCHQ_URL: redis://redis:6379/0
    BATCHQ_SPOOL: /var/lib/batchq/spool
  # While Redis is down, new jobs wait here. The pool shares the volume, and forwards them.
  volumes: ["spool:/var/lib/batchq"]
  # Without a size, the logs grow until the disk is full.
  logging: {driver: json-file, options: {max-size: 20m, max-file: "5"}}

services:
  worker:
    <<: *app
    # For Django, add `command: [python, manage.py, batchq, start]`.
    environment:
      <<: *environment
      # The main workers. Without a CPU limit, the default would be the host's CPU count.
      BATCHQ_PROCESSES: "2"
    # Must exceed shutdown_timeout (25 s) plus the final grace period.
    stop_grace_period: 40s

  web:
    <<: *app
    # Replace this with your web server's command.
    command: [uvicorn, "app.web:web", --host, 0.0.0.0, --port, "8000"]
    ports: ["8000:8000"]

  dashboard:
    <<: *app
    # Needs the `dashboard` extra. A published port's requests do not come from this container, so they need a login.
    # For Django, begin the command with `python, manage.py`.
    command: [batchq, dashboard, --host, 0.0.0.0, --port, "8080", --auth, "env:DASHBOARD_LOGIN"]
    environment:
      <<: *environment
      DASHBOARD_LOGIN: "${DASHBOARD_LOGIN:?set it to USER:PASSWORD}"
    ports: ["127.0.0.1:8080:8080"]

  redis:
    image: redis:8
    restart: unless-stopped
    command: [redis-server, --appendonly, "yes"]
    volumes: ["redis:/data"]
    # For programs outside these containers, remove the next line's `#`. This Redis has no password.
    # ports: ["127.0.0.1:6379:6379"]

volumes:
  spool:
  redis:
