"""Observing an app: logs, metrics and tracing. They cost nothing until they are used.

`streamfw.observe.prometheus` (extra ``prometheus``) and `streamfw.observe.otel` (extra ``otel``) are adapters. Import
them if you need them.
"""

from .logs import JsonFormatter, TextFormatter, configure_logging
from .metrics import Metric
from .snapshot import Distribution
from .tracing import BrokerFacts, SubscriberFacts, Tracer

__all__ = [
    "BrokerFacts",
    "Distribution",
    "JsonFormatter",
    "Metric",
    "SubscriberFacts",
    "TextFormatter",
    "Tracer",
    "configure_logging",
]
