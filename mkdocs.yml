# `make docs` builds the manual into site/. `.venv/bin/python -m mkdocs serve` shows it at http://127.0.0.1:8000.
site_name: streamfw
site_description: An asyncio message framework for Python
strict: true
hooks: [scripts/site_links.py]
extra_css: [theme/site.css]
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
      # Each word of a query is a prefix, so "a" would find "alerts" and "Avro". Such short words separate instead.
      separator: '[\s\-,:!=\[\]()"`/]+|\.(?!\d)|\b(?:[aAiI]|all|an|as|at|be|do|in|is|it|my|of|on|or|the|to)\b'
      fields:
        title: {boost: 10}  # with the default of 1,000, one common word in a title outweighs the whole text
  - autorefs
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_style: null
            extensions: [scripts/site_signatures.py]
            filters: ["!^_", "!^bind"]
            heading_level: 3
            line_length: 100
            members: false  # most classes are options, whose methods serve the runtime
            members_order: source
            merge_init_into_class: true
            preload_modules: [streamfw]
            separate_signature: true
            show_root_heading: true
            show_root_full_path: true
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true

markdown_extensions:
  - admonition
  - attr_list
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 4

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
      - guarantees.md
      - troubleshooting.md
      - unsupported.md
      - contents.md
  - How-to:
      - how-to/service.md
      - how-to/retry.md
      - how-to/publish-in-a-transaction.md
      - how-to/duplicates.md
      - how-to/sagas.md
      - how-to/fastapi.md
      - how-to/publish-from-blocking-code.md
      - how-to/other-clients.md
      - how-to/sentry.md
      - how-to/avro.md
      - how-to/asyncapi.md
  - Handlers:
      - handlers/subscribers.md
      - handlers/event-types.md
      - handlers/options.md
      - handlers/outcomes.md
      - handlers/on-dead-letter.md
      - handlers/publishing.md
      - handlers/order.md
      - handlers/batches.md
      - handlers/rate-and-concurrency-limits.md
      - handlers/broadcast.md
      - handlers/templates.md
      - handlers/blocking.md
      - handlers/dependencies.md
      - handlers/middleware.md
      - handlers/codecs.md
      - handlers/testing.md
  - Jobs and schedules:
      - jobs/schedules.md
      - jobs/delays.md
      - jobs/unique-messages.md
      - jobs/results.md
      - jobs/sets.md
  - Django:
      - django/first-steps.md
      - django/tasks.md
      - django/workers.md
      - django/admin.md
      - django/settings-and-commands.md
      - django/testing.md
  - Databases:
      - databases/transactions.md
      - databases/joined-sessions.md
      - databases/store.md
      - databases/outbox.md
      - databases/inbox.md
      - databases/tracked-messages.md
      - databases/own-tables.md
  - Changes of tables:
      - changes/subscribing.md
      - changes/operation.md
      - changes/scaling.md
      - changes/capture.md
      - changes/debezium.md
      - changes/failover.md
      - changes/patroni.md
      - changes/gaps.md
  - Brokers:
      - brokers/choosing-a-transport.md
      - brokers/features.md
      - brokers/sqlite.md
      - brokers/postgres.md
      - brokers/postgres-operation.md
      - brokers/mysql.md
      - brokers/kafka.md
      - brokers/kafka-consumer-groups.md
      - brokers/kafka-operation.md
      - brokers/rabbitmq.md
      - brokers/rabbitmq-routing.md
      - brokers/rabbitmq-operation.md
      - brokers/redis.md
      - brokers/nats.md
      - brokers/managed-servers.md
      - brokers/shared-reader.md
      - brokers/sqs-server.md
  - Operating:
      - operating/running.md
      - operating/planning.md
      - operating/stopping.md
      - operating/dashboard.md
      - operating/observing.md
      - operating/health.md
      - operating/metrics.md
      - operating/queue-status.md
      - operating/managing-queues.md
      - operating/from-python.md
      - operating/outages.md
  - Migrating:
      - migrating/from-celery.md
      - migrating/from-faststream.md
      - migrating/from-aio-pika-or-aiokafka.md
      - migrating/from-procrastinate-or-taskiq.md
      - migrating/from-a-poller.md
      - migrating/library-versions.md
      - migrating/to-another-broker.md
  - Reference:
      - reference/configuration.md
      - reference/cli.md
      - reference/errors.md
      - reference/size-limits.md
      - reference/glossary.md
      - API:
          - The app: reference/api.md
          - Subscribers: reference/api-subscribers.md
          - Messages: reference/api-messages.md
          - Publishing: reference/api-publishing.md
          - Options: reference/api-options.md
          - Databases: reference/api-databases.md
          - Jobs and schedules: reference/api-jobs.md
          - Testing: reference/api-testing.md
          - Operating: reference/api-operating.md
          - Integrations: reference/api-integrations.md
          - Middleware and components: reference/api-middleware.md
          - Postgres: reference/api-postgres.md
          - Kafka: reference/api-kafka.md
          - RabbitMQ: reference/api-rabbitmq.md
          - Other brokers: reference/api-brokers.md
          - Extensions: reference/api-extensions.md
  - Project:
      - project/demo.md
      - project/benchmarks.md
      - project/measurements.md
      - project/reliability/README.md
      - project/stability.md
      - project/architecture.md
      - project/writing-a-broker.md
      - project/command-plugins.md
      - files/examples/README.md
      - files/CHANGELOG.md
      - files/CONTRIBUTING.md
      - files/tests/README.md
