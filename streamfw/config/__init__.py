"""Configuration from ``streamfw.toml`` and the environment."""

from .reading import load
from .settings import Settings, SubscriberSettings

__all__ = ["Settings", "SubscriberSettings", "load"]
