"""Configuration from ``streamfw.toml`` and the environment."""

from streamfw.deprecated.imports import keep_names

from .brokers import make_broker
from .reading import load
from .settings import Settings, SubscriberSettings

__all__ = ["Settings", "SubscriberSettings", "load", "make_broker"]


keep_names(__name__)  # keeps the deprecated names of this module importable
