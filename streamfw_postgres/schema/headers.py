"""Re-exports the encoding of the column `headers`, which is the same for all database brokers."""

from streamfw.brokerkit.header_column import REPLY_TO_MARKER, decode, decode_or_empty, encode

__all__ = ["REPLY_TO_MARKER", "decode", "decode_or_empty", "encode"]
