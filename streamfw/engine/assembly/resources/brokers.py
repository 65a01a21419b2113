"""Creates the brokers of an app, from its arguments and settings."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any

from streamfw.broker import Broker, Connection
from streamfw.config.brokers import make_broker, options_for
from streamfw.config.placeholders import placeholder_warnings
from streamfw.config.settings import BrokerTable, Settings
from streamfw.errors import ConfigError, StreamError
from streamfw.util.advice import as_url
from streamfw.util.conversions import url_text
from streamfw.util.django_setup import has_django_application

__all__ = ["make_brokers", "memory_warning", "origins_of", "system_of", "warning_once"]

logger = logging.getLogger("streamfw")


def make_brokers(settings: Settings, given: Mapping[str, str | Broker], errors: list[StreamError]) -> dict[str, Broker]:
    """Return the brokers by name. Mistakes are added to `errors`. `given`: URLs or brokers from the arguments, which
    override the settings."""
    brokers: dict[str, Broker] = {}
    urls: dict[str, Any] = {**settings.brokers, **given}
    urls.setdefault("default", "memory://")
    for name, one in urls.items():
        try:
            brokers[name] = _made(settings, name, one)
        except ConfigError as error:
            errors.append(error)
        except ExceptionGroup as group:
            errors.extend(error for error in group.exceptions if isinstance(error, StreamError))
        if name not in brokers and name not in given:  # the app will not start, and so not warn
            errors.extend(ConfigError(f"brokers.{name}", text) for text in placeholder_warnings(one, "brokers", name))
    return brokers


def origins_of(settings: Settings, given: Mapping[str, str]) -> dict[str, str]:
    """Return where the URL of each broker comes from. The default broker is missing if nothing names it."""
    origins = dict.fromkeys(settings.brokers, BrokerTable.origin)
    for name, table in settings.brokers.items():
        if isinstance(table, BrokerTable):  # settings that the code has made have plain dicts
            origins[name] = table.origin
    return origins | dict(given)


def system_of(broker: Broker) -> str:
    """Return the kind of a broker for traces and metrics: the scheme of its URL."""
    return broker.describe().partition(":")[0]


def memory_warning(configured: Mapping[str, str]) -> str:
    """Return the warning for a default broker that is not among the `configured` ones."""
    others = f'choose another with broker="{next(iter(configured))}" where it is used, ' if configured else ""
    if has_django_application():
        others += 'use Django\'s database with STREAMFW = {"brokers": {"default": {"url": "django://"}}}, '
    return (
        "no URL is configured for broker 'default', so its messages stay in this process and are lost when it ends: "
        f'{others}set STREAMFW_BROKERS__DEFAULT__URL, write url = "sqlite:///messages.db" below [brokers.default] in '
        'streamfw.toml, or ask for memory with App(broker="memory://")'
    )


def warning_once(connection: Callable[[str], Connection], text: str) -> Callable[[str], Connection]:
    """Return `connection`, which logs `text` at its first call."""
    warn = cache(lambda: logger.warning("%s", text))

    def warn_and_connect(name: str) -> Connection:
        warn()
        return connection(name)

    return warn_and_connect


def _made(settings: Settings, name: str, given: Any) -> Broker:
    if isinstance(given, Broker):
        return given
    if isinstance(given, str):
        # A URL from the arguments replaces the configured one, and keeps its other options.
        options = options_for(given, settings.brokers.get(name, {}))
        return make_broker(f"brokers.{name}", given, options)
    if not isinstance(given, Mapping):
        raise ConfigError(f"brokers.{name}", f"is a URL or a Broker, not {type(given).__name__}{as_url(given)}")
    options = dict(given)
    url = url_text(options.pop("url", None))
    if not url:
        raise ConfigError(f"brokers.{name}.url", "the broker's URL is missing")
    return make_broker(f"brokers.{name}", url, options)
