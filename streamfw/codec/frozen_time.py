"""Encodes and decodes dates while a test has frozen the time with freezegun.

freezegun replaces `date` and `datetime` in every module by subclasses, its fakes. msgspec knows only the real classes.
"""

from __future__ import annotations

import datetime as dt

import msgspec


def _real_class(cls: type) -> type:
    """Return the class that a fake of freezegun stands for, and any other class as it is."""
    return cls.__mro__[1] if getattr(cls, "__module__", None) == "freezegun.api" else cls


def is_date_class(cls: type) -> bool:
    """Return whether this is `date` or `datetime`, real or fake."""
    return _real_class(cls) in (_real_class(dt.date), _real_class(dt.datetime))


def current_class(cls: type) -> type:
    """Return the class that the name of a date class has now, real or fake, and any other class as it is."""
    return getattr(dt, _real_class(cls).__name__) if is_date_class(cls) else cls


def real_date(value: object) -> dt.date | None:
    """Return a fake date or datetime as a real one. None for any other value."""
    real = _real_class(type(value))
    if real is type(value) or not issubclass(real, dt.date):
        return None
    if issubclass(real, dt.datetime) and isinstance(value, dt.datetime):
        return real.combine(value, value.timetz())
    assert isinstance(value, dt.date)
    return real(value.year, value.month, value.day)


def encode_date(value: object) -> dt.date:
    """Return a fake as a real date. It is an `enc_hook`, so it raises `TypeError` for any other value."""
    if (date := real_date(value)) is None:
        raise TypeError(f"a {type(value).__name__} has no encoding")
    return date


def decode_date(cls: type, value: object) -> object:
    """Decode a value whose annotation is a fake. It is a `dec_hook`, so msgspec refuses any other value that it
    returns unchanged."""
    if not is_date_class(cls):
        return value
    try:
        return msgspec.convert(value, _real_class(cls))
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None  # msgspec adds the path of the field
