"""Reads URLs and option values as they are typed or pasted: with quotes, spaces, line ends or capitals."""

from __future__ import annotations

import re
from typing import Final, get_args

from streamfw.util.advice import as_url
from streamfw.util.conversions import url_text

from .option_errors import choices_of

LONGEST_URL: Final = 128 * 1024
_BLANK: Final = " \t\r\n\xa0\u200b\ufeff"
_QUOTES: Final = ('""', "''", "``", "“”", "‘’")
_SWITCHES: Final = {"yes": "true", "on": "true", "no": "false", "off": "false"}
_SCHEME: Final = re.compile(r"[\w+.-]+://")


def unwrapped(text: str) -> str:
    """Return `text` without the spaces and the pair of quotes around it, which ``docker --env-file`` passes on."""
    text = text.strip(_BLANK)
    return text[1:-1].strip(_BLANK) if text[:1] + text[1:][-1:] in _QUOTES else text


def spelt_for(kind: object, text: str) -> str:
    """Return a choice, a switch or a number in the spelling that msgspec converts to `kind`. Other text stays."""
    kinds = get_args(kind) or (kind,)
    word = text.strip(_BLANK).lower()
    if str in kinds:
        return text
    if choices := choices_of(kind):
        return text if text in choices else next((one for one in choices if one.lower() == word), text)
    if bool in kinds:
        return _SWITCHES.get(word, word)
    return word if int in kinds or float in kinds else text


def clean_url(url: str) -> str:
    """Return `url` unwrapped, with its scheme in lower case. Raises `ValueError`, which shows no part of it."""
    given: object = url_text(url)
    if not isinstance(given, str):
        raise ValueError(f"url: text is needed, not {type(given).__name__}{as_url(given)}")
    url = given
    if len(url) > LONGEST_URL:
        raise ValueError(f"url: has {len(url):,} characters; the limit is {LONGEST_URL:,}")
    url = unwrapped(url)
    if re.search(r"[\x00-\x1f\x7f\ud800-\udfff]", url):
        raise ValueError("url: has a line break, a control character or bytes that are not UTF-8 in it")
    if scheme := _SCHEME.match(url):
        return scheme[0].lower() + url[scheme.end() :]
    if re.match(r"[^/]*[ =:'\"][\w+.-]+://", url):
        raise ValueError("url: has a command, a name or a quote before its scheme; give the URL alone")
    if re.match(r"[\w. ]+=", url):
        raise ValueError("url: is a list of name=value; write it as scheme://user:password@host:port/path?name=value")
    return url
