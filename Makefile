# The two commands: `make demo` (the main job on real input) and `make test` (everything).
# They install what they need into .venv; system packages by apt where we are root, else the message names them.

BROKER ?= postgres+embedded://.cache/demo
PY := .venv/bin/python
# Four workers suit two cores: much of their time they wait. Servers are shared between them.
WORKERS ?= 4
# Tests start hundreds of interpreters, and each would compile all sources again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: demo quick test browser newest lowest fuzz soak lint bench docs schema clean

.venv/.%: pyproject.toml scripts/setup
	scripts/setup $*
	touch $@

# DASHBOARD=1: keep messages flowing, and show them on the dashboard.
ifdef DASHBOARD
override ARGS += --dashboard
demo: .venv/.dashboard
endif

# BROKER=kafka, rabbit, mysql, redis or nats: on such a server, which runs as long as the demo does. Any URL: on that broker.
ifneq ($(filter kafka rabbit mysql redis nats,$(BROKER)),)
OPTIONS_kafka := ?create_topics=true
demo: .venv/.$(BROKER)-server
	$(PY) -m tests.services.$(BROKER) run -- $(PY) -m examples.webhooks --broker '{url}$(OPTIONS_$(BROKER))' $(ARGS)
else ifeq ($(BROKER),sqlite)
demo: .venv/.base
	mkdir -p .cache
	$(PY) -m examples.webhooks --broker sqlite:///.cache/demo.db $(ARGS)
else
demo: .venv/.$(if $(filter kafka%,$(BROKER)),kafka,$(if $(filter amqp%,$(BROKER)),rabbit,$(if $(filter redis%,$(BROKER)),redis,$(if $(filter nats%,$(BROKER)),nats,$(if $(filter mysql% mariadb%,$(BROKER)),mysql,base)))))
	$(PY) -m examples.webhooks --broker "$(BROKER)" $(ARGS)
endif

# The core on the memory broker, without servers.
quick: .venv/.test
	$(PY) -m pytest -n 3 --quick tests/unit tests/conformance/test_memory.py $(ARGS)

# The tests that are marked `soak` also use the type checkers, Chromium, npm and a JDK.
SOAK_TOOLS := .venv/.lint .venv/.browser .venv/.soak
TOOLS_FOR_ARGS := $(if $(filter --soak,$(ARGS)),$(SOAK_TOOLS))
$(SOAK_TOOLS): | .venv/.test

test: .venv/.test $(TOOLS_FOR_ARGS)
	$(PY) -m pytest -n $(WORKERS) --dist loadgroup $(ARGS)

# The dashboard and Django's admin in Chromium.
browser: .venv/.test .venv/.browser
	$(PY) -m pytest --soak tests/dashboard/test_browser.py tests/django/test_admin_in_a_browser.py $(ARGS)

# The second environments have no tools for the site.
NO_SITE := --deselect tests/unit/test_rendered_docs.py::test_the_site_builds_and_loads_nothing_from_elsewhere

# The newest environment has no browser.
NO_BROWSER := --ignore tests/django/test_admin_in_a_browser.py

# Where tests use Django. Each has "django" in its id.
WITH_DJANGO := tests/django tests/transactions tests/own_tables tests/mysql tests/postgres/store tests/newcomer

# The quick tests, those of SQLite and all of Django, on the newest Django and the newest Python that can be installed, or
# on NEWEST_PYTHON. Then a slice of the tests on conda-forge's RabbitMQ and MySQL, and on a current NATS.
newest: .venv/.test
	scripts/other-venv newest
	.cache/newest/bin/python -m pytest -n 3 $(NO_SITE) --quick tests/unit tests/conformance/test_memory.py $(ARGS)
	.cache/newest/bin/python -m pytest -n 3 tests/sqlite tests/conformance/test_sqlite.py tests/faults/test_sqlite_faults.py $(ARGS)
	.cache/newest/bin/python -m pytest -n 3 tests/own_tables -k 'not mysql and not postgres' $(ARGS)
	.cache/newest/bin/python -m pytest -n 3 --soak -k django $(WITH_DJANGO) $(NO_BROWSER) $(ARGS)
	@echo "passed on $$(.cache/newest/bin/python --version) with Django $$(.cache/newest/bin/python -m django --version)"
	scripts/newest-servers $(ARGS)

# Resolves all extras beside other packages. Then the tests of `make test` on the lowest versions that pyproject.toml
# allows. With ARGS, those of AsyncAPI are left out.
lowest: .venv/.test $(TOOLS_FOR_ARGS)
	scripts/other-venv lowest
	.cache/lowest/bin/python scripts/beside.py
	$(if $(ARGS),,PYTHONPATH=$(CURDIR)/.cache/lowest/asyncapi .cache/lowest/bin/python -m pytest -n 2 tests/asyncapi)
	TEST_RELEASES_PYTHON=$(CURDIR)/$(PY) .cache/lowest/bin/python -m pytest -n $(WORKERS) --dist loadgroup $(NO_SITE) --ignore tests/asyncapi $(ARGS)

# Ten minutes for each of our parsers. ARGS='--seconds 20 --only journal' is shorter.
fuzz: .venv/.test .venv/.fuzz
	$(PY) -m tests.fuzz $(ARGS)

# About five hours: the fault suites, a fifth of the tests that are marked `soak`, `make fuzz` and `make lowest`. It resumes
# where it was stopped, and writes docs/reliability/results.json. ARGS=--help shows how to run a part.
soak: .venv/.test
	$(PY) -m tests.faults.soak --at-once 3 $(ARGS)

lint: .venv/.test .venv/.lint
	.venv/bin/ruff check .
	.venv/bin/ruff format --check .
	.venv/bin/mypy
	.venv/bin/pyright

# On conda-forge's RabbitMQ and MySQL, if micromamba can install them, and on a current NATS, if Go can build it.
bench: .venv/.bench
	$(if $(filter-out render,$(or $(ARGS),all)),scripts/newest-servers with) $(PY) -m benchmarks $(ARGS)

# Renders the pages that come from the code, and builds the manual into site/. `make bench ARGS=render` renders the benchmarks.
docs: .venv/.docs
	$(PY) scripts/render_docs.py
	$(PY) scripts/render_api.py
	NO_MKDOCS_2_WARNING=1 $(PY) -m mkdocs build --strict

# Renders today's schema of each database into docs/schema. It starts a Postgres.
schema: .venv/.test
	$(PY) scripts/render_schema.py

clean:
	rm -rf .venv .cache .pytest_cache .mypy_cache .ruff_cache .hypothesis build dist *.egg-info
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
