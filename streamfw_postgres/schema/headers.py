"""The column `headers`, which all brokers with tables write in the same way."""

from streamfw.brokerkit.header_column import REPLY_TO_MARKER, decode, decode_or_empty, encode

__all__ = ["REPLY_TO_MARKER", "decode", "decode_or_empty", "encode"]
