"""The *envelopes* of `capture`: the formats in which it sends the changes of tables.

An encoder is compiled once per description of a table. Most changes are inserts of several rows in one transaction, so
the rest of their message is a template, into which only the row and its key are put.
"""

from .encoders import Envelope

__all__ = ["Envelope"]
