"""``python manage.py streamfw ..``: the command line of streamfw, after Django's setup."""

from __future__ import annotations

import os
import shlex
import sys
from argparse import REMAINDER, ArgumentParser
from contextlib import redirect_stderr, redirect_stdout
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from streamfw.cli import main
from streamfw.util.program import PROGRAM

_LOG_LEVELS = {"0": "warning", "1": None, "2": "debug", "3": "debug"}
_SWITCHES = ("--no-color", "--force-color", "--skip-checks", "--traceback")


class Command(BaseCommand):  # type: ignore[misc]  # Django has no types
    """Passes all arguments on."""

    help = "Run message handlers, and look after their queues: the same as `streamfw`."

    def add_arguments(self, parser: ArgumentParser) -> None:
        """See `BaseCommand.add_arguments`."""
        parser.add_argument("args", nargs=REMAINDER)

    def run_from_argv(self, argv: list[str]) -> None:
        """See `BaseCommand.run_from_argv`."""
        # Worker processes import the app, too, and they know only the working directory.
        project = os.path.dirname(os.path.abspath(argv[0]))
        of_django, ours = _divided(argv[2:])
        paths = of_django.get("--pythonpath"), project, *os.environ.get("PYTHONPATH", "").split(os.pathsep)
        # Each only once, because a process that replaces itself comes here again.
        os.environ["PYTHONPATH"] = os.pathsep.join(dict.fromkeys(filter(None, paths)))
        verbosity = of_django.get("--verbosity", "1")
        if verbosity not in _LOG_LEVELS:
            sys.exit(f"--verbosity must be 0, 1, 2 or 3, not {verbosity!r}")
        if level := _LOG_LEVELS[verbosity]:
            os.environ["STREAMFW_LOG_LEVEL"] = level
        if "--no-color" in of_django:
            os.environ["NO_COLOR"] = "1"
        if "--force-color" in of_django:
            os.environ["FORCE_COLOR"] = "1"
        script = ["python", argv[0]] if argv[0].endswith(".py") else [argv[0]]
        if argv[0].endswith("__main__.py"):
            script = ["python", "-m", "django"]
        options = [f"{name}={of_django[name]}" for name in ("--settings", "--pythonpath") if name in of_django]
        os.environ[PROGRAM] = shlex.join([*script, "streamfw", *options])
        main(ours)

    def handle(self, *args: str, **options: Any) -> None:
        """Called by `django.core.management.call_command`. Raises `CommandError` instead of ending the process."""
        for stream in (self.stdout, self.stderr):
            stream.ending = ""
            stream.style_func = None
        try:
            with redirect_stdout(self.stdout), redirect_stderr(self.stderr):
                main(args)
        except SystemExit as end:
            if end.code:
                raise CommandError(f"streamfw has ended with exit code {end.code}", returncode=end.code) from None


def _divided(arguments: list[str]) -> tuple[dict[str, str], list[str]]:
    """Return the options that every command of Django has, and the other arguments."""
    of_django: dict[str, str] = {}
    ours: list[str] = []
    words = iter(arguments)
    for word in words:
        name, equals, value = word.partition("=")
        if word == "--":
            ours += [word, *words]
        elif word in _SWITCHES:
            of_django[word] = ""
        elif word in ("-v", "-v0", "-v1", "-v2", "-v3"):
            of_django["--verbosity"] = word[2:] or next(words, "")
        elif name in ("--settings", "--pythonpath", "--verbosity"):
            of_django[name] = value if equals else next(words, "")
        else:
            ours.append(word)
    return of_django, ours
