# `make docs` builds the manual into site/. `.venv/bin/python -m mkdocs serve` shows it at http://127.0.0.1:8000.
site_name: streamfw
site_description: An asyncio message framework for Python
strict: true
hooks: [scripts/site_links.py]
extra_css: [site.css]
watch: [README.md, CHANGELOG.md, CONTRIBUTING.md]

theme:
  name: material
  font: false  # the system's fonts; the default ones come from Google
  icon:
    logo: material/tray-full
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: blue grey
      toggle: {icon: material/weather-night, name: Dark colours}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: blue grey
      toggle: {icon: material/weather-sunny, name: Light colours}
  features:
    - content.code.copy
    - navigation.footer
    - navigation.tabs
    - search.highlight

plugins:
  - search:
      separator: '[\s\-,:!=\[\]()"`/]+|\.(?!\d)'
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_style: null
            filters: ["!^_", "!^bind"]
            heading_level: 3
            members: false  # most classes are options, whose methods serve the runtime
            members_order: source
            merge_init_into_class: true
            preload_modules: [streamfw]
            separate_signature: true
            show_root_heading: true
            show_root_full_path: true
            show_signature_annotations: true
            show_source: false

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

not_in_nav: |
  /files/

nav:
  - Start:
      - Overview: index.md
      - tutorial.md
      - concepts.md
      - demo.md
      - files/examples/README.md
      - choosing-a-transport.md
  - How-to:
      - how-to/publish-in-a-transaction.md
      - how-to/retry.md
      - how-to/schedule.md
      - how-to/rate-limit.md
      - how-to/follow-a-job.md
      - how-to/duplicates.md
      - how-to/other-clients.md
      - purging.md
      - how-to/django.md
      - how-to/alembic.md
      - how-to/env-files.md
      - how-to/sentry.md
      - how-to/kubernetes.md
      - avro.md
      - alerts.md
      - commands.md
      - Moving:
          - from-celery.md
          - from-faststream.md
          - from-other-queues.md
          - replacing-a-poller.md
          - To another broker: moving.md
  - troubleshooting.md
  - Reference:
      - Handlers:
          - handlers.md
          - blocking.md
          - scheduling.md
          - jobs.md
          - django-tasks.md
          - django-admin.md
          - testing.md
          - integrations.md
          - middleware.md
          - codecs.md
          - asyncapi.md
      - Databases:
          - store.md
          - transactions.md
          - outbox-and-inbox.md
          - inbox.md
          - own-tables.md
          - changes.md
          - failover.md
          - gaps.md
          - resharding.md
          - capture.md
      - Brokers:
          - Features: brokers.md
          - sqlite.md
          - postgres.md
          - mysql.md
          - kafka.md
          - rabbitmq.md
          - redis.md
          - nats.md
          - hosting.md
          - shared-reader.md
          - log-table.md
          - sqs.md
      - Operation:
          - running.md
          - dashboard.md
          - observing.md
          - upgrading.md
      - Rare cases:
          - Handlers: rare-cases/handlers.md
          - Transactions: rare-cases/transactions.md
          - Outbox: rare-cases/outbox.md
          - Jobs and unique messages: rare-cases/jobs.md
          - Django: rare-cases/django.md
          - Operation: rare-cases/operation.md
      - configuration.md
      - cli.md
      - api.md
      - api-brokers.md
      - api-extensions.md
      - errors.md
      - limits.md
      - glossary.md
  - Project:
      - benchmarks.md
      - reliability/README.md
      - stability.md
      - files/CHANGELOG.md
      - architecture.md
      - writing-a-broker.md
      - files/CONTRIBUTING.md
      - files/tests/README.md
