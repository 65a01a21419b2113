"""Removes passwords from text that other libraries have written, such as their errors."""

from __future__ import annotations

import re
from typing import Final

from streamfw.errors import redact

# Matches a URL, without punctuation at its end, which belongs to the sentence around it.
_URL: Final = re.compile(r"[A-Za-z][A-Za-z0-9+.-]{0,40}://[^\s'\"<>]*[^\s'\"<>),.:;]")
# Matches a secret setting, such as `password=abc` or `"token": "abc"`. Group 1 is the key, and group 2 is the
# separator: `=` but not `==`, or a quote and a colon before a quoted value. Group 3 is the value, quoted or up to the
# next delimiter.
_SECRET: Final = re.compile(
    r"(?i)(\bpass|\bpwd|pass(?:word|wd|phrase)|secret|token|api_?key)(\s*=(?!=)\s*|['\"]\s*:\s*(?=b?['\"]))"
    r"(b?'[^']*'|b?\"[^\"]*\"|[^\s,;&)}\]]+)"
)


def without_passwords(text: str) -> str:
    """Return `text` without passwords in URLs, and without values after ``password=`` or ``"password":``.

    A last resort for the texts of other libraries. streamfw's own contain no passwords.
    """
    if "://" in text:
        text = _URL.sub(lambda url: redact(url[0]) if "@" in url[0] else url[0], text)
    return _SECRET.sub(r"\1\2***", text)
