# The documentation: `make docs` builds it into ./site, with links checked. Pages that are made from the code: docs_hooks.py
site_name: batchq
site_description: A job processor for jobs that must not be lost and must be fast
docs_dir: docs
site_dir: site
theme:
  name: material
  font: false                # no request to anybody else's server
  features: [navigation.sections, navigation.top, content.code.copy, search.suggest]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, toggle: {icon: material/weather-night, name: Dark}}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, toggle: {icon: material/weather-sunny, name: Light}}
plugins:
  - search
  - mkdocstrings:
      default_handler: python
      handlers:
        python:
          options:
            show_source: false
            show_root_heading: true
            heading_level: 3
            members_order: source
            separate_signature: true
            show_signature_annotations: true
            docstring_style: null
hooks: [docs_hooks.py]
markdown_extensions:
  - admonition
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences
validation: {links: {anchors: warn, not_found: warn, absolute_links: warn, unrecognized_links: warn}, nav: {omitted_files: warn}}
not_in_nav: |
  /deploy/
  /examples/
nav:
  - Home: index.md
  - Tutorial: tutorial.md
  - Guides:
      - Django: django.md
      - FastAPI and SQLAlchemy: fastapi.md
      - Arguments and results: arguments.md
      - Middleware: middleware.md
      - Bulk import: import.md
      - Webhooks: webhooks.md
      - CPU-heavy work: cpu.md
      - Forking: forking.md
      - Many jobs at once: concurrency.md
      - Batches and full queues: batches.md
      - Workflows: workflows.md
      - Retries and backoff: retries.md
      - Schedules: schedules.md
      - Checkpoints and progress: checkpoints.md
      - Limits and circuit breakers: limits.md
      - Unique jobs, debounce and expiry: unique.md
      - Effects exactly once: exactly-once.md
      - The spool: spool.md
      - In production: deploy.md
      - Upgrading: upgrading.md
      - Redis in production: redis.md
      - Durability: durability.md
      - What an operator sees: operating.md
      - Dashboard: dashboard.md
      - Logging and Sentry: logging.md
      - Metrics: metrics.md
      - Where the time goes: performance.md
  - Reference:
      - Python API: reference/api.md
      - Command line: reference/cli.md
      - Settings: reference/settings.md
      - status --json: reference/status.md
      - Log events: reference/logs.md
      - Store operations: reference/operations.md
      - Redis data layout: redis-layout.md
      - The spool format: reference/spool-format.md
      - Processes: processes.md
      - Architecture: reference/architecture.md
  - Coming from others: coming-from.md
  - What it does not do: not-done.md
  - Decisions: decisions.md
