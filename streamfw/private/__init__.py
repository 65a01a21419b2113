"""The private or undocumented names of libraries that the core uses, in one module per library; see `PrivateParts`."""

from streamfw.errors.private_parts import PrivateParts

__all__ = ["PrivateParts"]
