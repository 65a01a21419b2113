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
      - getting-started.md
      - from-faststream.md
      - from-celery.md
      - demo.md
      - files/examples/README.md
      - choosing-a-transport.md
      - benchmarks.md
  - Guides:
      - Handlers:
          - handlers.md
          - blocking.md
          - scheduling.md
          - middleware.md
          - codecs.md
          - avro.md
          - testing.md
          - integrations.md
          - asyncapi.md
          - recipes.md
      - Databases:
          - store.md
          - transactions.md
          - outbox-and-inbox.md
          - inbox.md
          - own-tables.md
          - replacing-a-poller.md
          - changes.md
          - capture.md
      - Extending:
          - writing-a-broker.md
          - commands.md
  - Brokers:
      - Features: brokers.md
      - Move to another broker: moving.md
      - sqlite.md
      - postgres.md
      - mysql.md
      - kafka.md
      - rabbitmq.md
      - redis.md
      - shared-reader.md
      - log-table.md
      - sqs.md
  - Operation:
      - running.md
      - dashboard.md
      - observing.md
      - alerts.md
      - hosting.md
      - upgrading.md
      - reliability/README.md
  - Reference:
      - api.md
      - api-brokers.md
      - errors.md
      - cli.md
      - configuration.md
      - limits.md
      - glossary.md
      - files/CHANGELOG.md
      - architecture.md
      - files/CONTRIBUTING.md
