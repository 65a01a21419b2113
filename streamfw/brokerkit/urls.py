"""URLs and options of network brokers.

A broker's settings are one frozen struct. Options come as arguments or in the URL's query, and are checked against the
struct's annotations. Every function here raises `ValueError`, which names the option and never contains what may be a
password.
"""

from __future__ import annotations

import hashlib
import re
import ssl
from collections.abc import Collection, Iterable, Mapping
from functools import lru_cache
from typing import Any, Final, TypeAlias
from urllib.parse import unquote

import msgspec

from streamfw.util.advice import as_text
from streamfw.util.conversions import name_text, path_text, secret_text, url_text

from .option_errors import choices_of, near, refuse
from .spelling import clean_url, spelt_for

__all__ = ["BrokerOptions", "OptionReader", "UrlReader", "number", "range_mistakes", "tls_context", "tls_mistakes"]


class BrokerOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a broker. Their `repr` hides the `password` and leaves out None."""

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(f'{name}={value!r}' for name, value in self.__rich_repr__())})"

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        given = ((name, getattr(self, name)) for name in self.__struct_fields__)
        return [(name, "***" if name == "password" else value) for name, value in given if value is not None]


def _is_password(option: str) -> bool:
    return option.endswith("password")


def _plain(option: str, value: object) -> object:
    """Return the value of an argument as text, if it stands for text."""
    value = path_text(value)
    if _is_password(option):
        return secret_text(value)
    if option.endswith("_url"):
        return url_text(value)
    return name_text(value)


class OptionReader:
    """Reads the options of a broker, which are the fields of `settings`, from text and from arguments.

    `hidden`: fields that are no options. `elsewhere`: fields that are set in another way, and which one.
    `aliases`: the names that options have in the URLs of other clients.
    """

    def __init__(
        self,
        settings: type[BrokerOptions],
        *,
        hidden: Collection[str] = (),
        elsewhere: Mapping[str, str] | None = None,
        aliases: Mapping[str, str] | None = None,
    ) -> None:
        self._aliases = aliases or {}
        fields = msgspec.structs.fields(settings)
        self._elsewhere = elsewhere or {}
        self.names = tuple(field.name for field in fields if field.name not in (*hidden, *self._elsewhere))
        self._types = {field.name: field.type for field in fields}

    def query(self, text: str) -> dict[str, Any]:
        """Return the options in the query of a URL. Raises `ValueError`."""
        found: dict[str, Any] = {}
        mistakes = []
        for part in text.split("&") if text else ():
            name, _, value = part.partition("=")
            if not part:
                continue
            name = self._aliases.get(name, name)
            if any(map(_is_password, found)) and name not in self.names:
                raise ValueError("url: has an unknown option, or an '&' in its password, which is written %26")
            if not _is_password(name) and any(map(self._is_option, re.findall(r"[?; ]([\w.]+)=", value))):
                raise ValueError(f"url: the option behind {name!r} must follow after '&'")
            if name in found:
                mistakes.append(f"url: option {name!r} stands in it twice")
            try:
                found[name] = self._converted(name, unquote(value), strict=False)
            except ValueError as error:
                mistakes.append(str(error))
        refuse(mistakes)
        return found

    def _is_option(self, word: str) -> bool:
        """Other words may be a part of free text, such as the name of a connection."""
        return word in self.names or re.search("ssl|sasl|channel|pass|pwd|secret|token|key", word.lower()) is not None

    def given(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """Return the options that are not None, converted to their types. Raises `ValueError`."""
        return {
            name: self._converted(name, _plain(name, value), strict=True)
            for name, value in options.items()
            if value is not None
        }

    def _converted(self, name: str, value: object, strict: bool) -> Any:
        if name in self._elsewhere:
            raise ValueError(f"{name}: {self._elsewhere[name]}")
        if name not in self.names:
            raise ValueError(f"unknown option {name!r}{near(name, self.names)}")
        if not strict and isinstance(value, str):
            value = spelt_for(self._types[name], value)
        if _is_password(name) and callable(value):
            return value
        try:
            return msgspec.convert(value, str if _is_password(name) else self._types[name], strict=strict)
        except msgspec.ValidationError as error:
            shown = "" if _is_password(name) else f"={value!r}"
            named = choices_of(self._types[name])
            needed = f"one of {', '.join(named)} is needed" if named else str(error)
            if needed.startswith("Expected `str") and not _is_password(name):
                needed += as_text(value)
            raise ValueError(f"{name}{shown}: {needed}") from None


class UrlReader:
    """Reads a broker's options from its URL and its arguments.

    A URL is ``scheme://user:password@host:port,host:port/path?option=value``. The options are the fields of `settings`.

    - `ports`: the schemes, and the port of a host that names none.
    - `secure`: the scheme over TLS.
    - `form`: what a URL looks like, for errors.
    - `hosts`: the field that only the hosts of the URL can set.
    - `path`: the option that stands between the hosts and "?", if there is one.
    - `aliases`: see `OptionReader`.
    """

    def __init__(
        self,
        settings: type[BrokerOptions],
        *,
        ports: Mapping[str, int],
        secure: str,
        form: str,
        hosts: str = "hosts",
        path: str | None = None,
        aliases: Mapping[str, str] | None = None,
    ) -> None:
        elsewhere = {"tls": f"write {secure}:// in the URL"}
        self._options = OptionReader(settings, hidden=(hosts,), elsewhere=elsewhere, aliases=aliases)
        self._ports = ports
        self._secure = f"{secure}://"
        self._form = f"{form} is needed"
        self._path = path
        quoted = "user and password" if path is None else f"user, password and {path}"
        self._escapes = f"special characters in {quoted} are percent-encoded ('/' is %2F, '@' is %40)"

    def read(self, url: str, options: Mapping[str, Any]) -> dict[str, Any]:
        """Return the given values, with ``hosts`` as pairs of name and port, and ``tls``.

        An option that is None counts as not given. If an option is in the URL's query and in the arguments, the
        argument wins. Raises `ValueError`, which names the option but never shows what may be a password.
        """
        scheme, colon, rest = clean_url(url).partition("://")
        if not colon or scheme not in self._ports:
            raise ValueError(f"url: {self._form}")
        authority = re.split("[/?#]", rest, maxsplit=1)[0]
        if "@" in rest[len(authority) :]:  # otherwise a part of the password could be shown as an option
            raise ValueError(f"url: '@' behind '/', '?' or '#'; {self._escapes}")
        if "#" in rest:
            raise ValueError(f"url: '#' has no meaning in it; {self._escapes}")
        login, _, hosts = authority.rpartition("@")
        place, _, query = rest[len(authority) :].partition("?")
        values = {"hosts": self._hosts(hosts, self._ports[scheme]), "tls": f"{scheme}://" == self._secure}
        values |= _login(login) | self._path_option(place.removeprefix("/")) | self._options.query(query)
        values |= self._options.given(options)
        if values.get("username") and values.get("password") is None and "password_file" not in values:
            # Not shown, because redis-cli and others take the password in this place.
            raise ValueError(f"a username without a password: {scheme}://user:password@.. is needed")
        return values

    def _hosts(self, text: str, port: int) -> tuple[tuple[str, int], ...]:
        if not text:
            raise ValueError(f"url: no host; {self._form}")
        return tuple(_host_and_port(host.strip(), port, f"{self._form}; {self._escapes}") for host in text.split(","))

    def _path_option(self, text: str) -> dict[str, str]:
        if not text:
            return {}
        if self._path is None or "/" in text:
            allowed = "nothing" if self._path is None else f"one {self._path}"
            raise ValueError(f"url: {allowed} belongs between the hosts and '?'; {self._form}; {self._escapes}")
        return {self._path: unquote(text)}


_HOST: Final = re.compile(r"(\[[0-9a-fA-F:.]+(?:%[\w.-]+)?\]|[\w.-]+)(?::(\d{1,5}))?")


def _login(text: str) -> dict[str, str]:
    if not text:
        return {}
    username, colon, password = text.partition(":")
    found = {"username": unquote(username)}
    return found | {"password": unquote(password)} if colon else found


def _host_and_port(text: str, default: int, advice: str) -> tuple[str, int]:
    """Split a host of a URL from its port. An IPv6 address keeps its brackets."""
    match = _HOST.fullmatch(text)
    # The text may be a part of a password.
    if match is None:
        raise ValueError(f"url: malformed host or port; {advice}, IPv6 addresses stand in brackets")
    port = int(match[2] or default)
    if not 0 < port < 65_536:
        raise ValueError("url: a port is a number from 1 to 65535")
    return match[1], port


def range_mistakes(
    settings: msgspec.Struct, ranges: Mapping[str, tuple[float, float]], whole: Collection[str]
) -> Iterable[str]:
    """Return the options outside of their range. Those in `whole` must be integers."""
    for name, (low, high) in ranges.items():
        value: object = getattr(settings, name)
        kinds = int if name in whole else (int, float)
        if not isinstance(value, kinds) or isinstance(value, bool) or not low <= value <= high:
            kind = "a whole number" if name in whole else "a number"
            yield f"{name}={value!r}: {kind} from {number(low)} to {number(high)} is needed"


def number(value: float) -> str:
    """Format a number without exponent, and without a point if it is an integer."""
    return str(int(value)) if value == int(value) else f"{value:f}".rstrip("0")


def tls_mistakes(settings: Any, secure: str) -> Iterable[str]:
    """Return the mistakes in combinations of `tls`, `ca`, `cert` and `key`."""
    for name in ("ca", "cert", "key"):
        if getattr(settings, name) is not None and not settings.tls:
            yield f"{name}={getattr(settings, name)!r} without TLS: write {secure} in the URL"
    for name, other in (("cert", "key"), ("key", "cert")):
        if getattr(settings, name) is not None and getattr(settings, other) is None:
            yield f"{name}={getattr(settings, name)!r} without {other}=: our certificate and its key come together"


def tls_context(
    ca: str | None, cert: str | None, key: str | None, *, verify: bool = True, check_hostname: bool = True
) -> ssl.SSLContext:
    """Return the TLS context for these PEM files: trusted certificates (None: the system's), our certificate, and its
    key. `verify` and `check_hostname` say whether the server's certificate and its name are verified."""
    files = (("ca", ca), ("cert", cert), ("key", key))
    return _context(verify, check_hostname, *(path and (path, _changed(option, path)) for option, path in files))


def _changed(option: str, path: str) -> bytes:
    """Return a digest of the file, so that a renewed certificate is loaded even if its time is the same."""
    try:
        with open(path, "rb") as file:
            return hashlib.sha256(file.read(1 << 24)).digest()
    except OSError as error:
        raise ValueError(f"{option}={path!r}: cannot be read: {error.strerror}") from None


_File: TypeAlias = "tuple[str, bytes] | None"


@lru_cache(maxsize=16)
def _context(verify: bool, check_hostname: bool, ca: _File, cert: _File, key: _File) -> ssl.SSLContext:
    """Created once per set of files."""
    try:
        context = ssl.create_default_context(cafile=ca[0] if ca else None)
    except ssl.SSLError as error:
        raise ValueError(f"ca={ca and ca[0]!r}: holds no certificates in PEM: {error.reason or error}") from None
    if ca:  # Python 3.13 sets this flag, which refuses many private authorities
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.check_hostname = verify and check_hostname
    if not verify:
        context.verify_mode = ssl.CERT_NONE
    if cert and key:
        try:
            # Without a password, OpenSSL would ask in the terminal.
            context.load_cert_chain(cert[0], key[0], password=lambda: "")
        except ssl.SSLError as error:
            raise ValueError(
                f"cert={cert[0]!r}, key={key[0]!r}: not a certificate and its key in PEM, without a passphrase: "
                f"{error.reason or error}"
            ) from None
    return context
