"""``manage.py migrate``, whose ``--check``, ``--plan`` and ``--fake`` also cover our tables."""

from __future__ import annotations

import io
import sys
from typing import Any

from django.core.management.base import CommandError, OutputWrapper
from django.db import DEFAULT_DB_ALIAS

from streamfw.integrations.django.core_commands import LABEL, NAME, extended_command, known_states
from streamfw.integrations.django.migrating import RUNNING, Run, create_tables

_NO_PLAN = "  No planned migration operations.\n"


class Command(extended_command("migrate")):  # type: ignore[misc]  # Django has no types
    """The tables themselves are updated by ``pre_migrate``, which also serves a command that replaces this one."""

    stdout: OutputWrapper

    def execute(self, *args: str, **options: Any) -> object:
        """See `BaseCommand.execute`."""
        token = RUNNING.set(Run(fake=bool(options.get("fake"))))
        try:
            return super().execute(*args, **options)
        finally:
            RUNNING.reset(token)

    def handle(self, *args: str, **options: Any) -> object:
        """See `BaseCommand.handle`."""
        alias = options.get("database") or DEFAULT_DB_ALIAS
        label = options.get("app_label")
        only_looks = options.get("plan") or options.get("check_unapplied")
        if label == LABEL and (options.get("migration_name") not in (None, NAME) or options.get("prune")):
            raise CommandError("The tables of streamfw only migrate forwards. Run: manage.py migrate streamfw")
        if label == LABEL and not only_looks and not options.get("run_syncdb"):
            create_tables(alias, options["verbosity"], self.stdout)
            return None
        if not only_looks or label not in (None, LABEL):
            return super().handle(*args, **options)
        behind = [state for state in known_states(alias) if state.steps and state.is_used]
        if options.get("plan"):
            self._plan(bool(behind), args, options)
        elif label is None:
            super().handle(*args, **options)
        if behind and options.get("check_unapplied"):
            if options["verbosity"] > 0:
                self.stderr.write(f"The tables of streamfw in database {alias!r} are not up to date.")
            sys.exit(1)
        return None

    def _plan(self, is_behind: bool, args: tuple[str, ...], options: dict[str, Any]) -> None:
        """Write Django's plan, with our tables below its heading."""
        stdout = self.stdout
        text = io.StringIO()
        self.stdout = OutputWrapper(text)
        try:
            if options.get("app_label") == LABEL:
                text.write(f"Planned operations:\n{_NO_PLAN}")
            else:
                super().handle(*args, **options)
        finally:
            self.stdout = stdout
            lines = text.getvalue().splitlines(keepends=True)
            if is_behind and lines:
                ours = f"{LABEL}.{NAME}\n    Create or update the tables (see: sqlmigrate {LABEL} {NAME})\n"
                lines = [lines[0], ours, *(line for line in lines[1:] if line != _NO_PLAN)]
            stdout.write("".join(lines), ending="")
