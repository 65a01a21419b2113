"""Translates errors of asyncmy, the socket and the server into errors of streamfw.

Numbers: "Server Error Message Reference" of MySQL, and "MariaDB Error Code Reference".
"""

from __future__ import annotations

import re
import ssl
from typing import Final

from asyncmy.errors import MySQLError

from streamfw.brokerkit.leases.table import Failure
from streamfw.brokerkit.secrets import certificate_alert
from streamfw.brokerkit.store.conflicts import MYSQL_CONFLICTS, mysql_number
from streamfw.errors import BrokerError, BrokerRefused, BrokerUnavailable, TooLarge, UnknownRefusal
from streamfw.util.printable import one_line

DRIVER_ERRORS: Final = (MySQLError, OSError)
DEADLOCK: Final = 1213
KILLED: Final = 1927
_SHUTDOWN: Final = 1053
_PREVENTED: Final = 1290  # by any option of the server, which the text names
READ_ONLY: Final = (_PREVENTED, 1792, 1836, 1874, 3989)

_LOCKED: Final = (1205, 3572)
_BLOCKED: Final = (3955, 4150)  # after too many wrong passwords, which may be ours during a rotation
_LOGIN: Final = (1045, 1698, 1820, 1862, 3118, 4151, *_BLOCKED)
_RIGHT: Final = (
    "grant the user select, insert, update and delete on the database, and create and index at first, and alter for "
    "an upgrade"
)
_ADVICE: Final = {
    **dict.fromkeys(_LOGIN, "check user and password, and whether the account requires TLS"),
    **dict.fromkeys(_BLOCKED, "check the password, and unblock the account with `flush privileges`"),
    **dict.fromkeys((1044, 1142, 1143), _RIGHT),
    1049: "create the database first",
    1130: "the account is not allowed from this host",
    1665: "set binlog_format to ROW or MIXED, because the queues need read committed",
    2059: "this way to log in needs ssl_mode=verify_identity, or is not supported",
    2061: "this account needs TLS to log in: remove ssl_mode=disabled, and turn TLS on in the server",
    3159: "remove ssl_mode=disabled",
}
# The session has ended: shutdown, a broken packet, killed, idle for too long.
_ENDED: Final = (_SHUTDOWN, 1152, 1153, 1154, 1156, 1158, 1159, 1160, 1161, 1184, KILLED, 4031)
_TRANSIENT: Final = (
    *(1021, 1030, 1037, 1038, 1041, 1114, 1135, 1180, 1206, 1637),  # no disk space or memory
    *(1040, 1043, 1129, 1203, 1226),  # no connection is left
    *(1317, 1615, 1969, 3024, 3100, *MYSQL_CONFLICTS, *_LOCKED),  # rolled back or interrupted
    *(1047, 3032, *READ_ONLY),  # not ready, during a failover
    *(9001, 9002, 9501),  # ProxySQL or RDS Proxy has no connection to the server
)
# Wrong SQL, a missing table or right. Not every driver has the SQLSTATE, whose class is 42 for all of those.
_WRONG_SQL: Final = (1054, 1064, 1146)
_DATA: Final = (
    *(1048, 1062, 1451, 1452, 1526, 1644, 3819, 4025),  # constraints, partitions, triggers
    *(1118, 1139, 1172, 1301, 1369, 1411, 1525, 3143),  # sizes, patterns, paths and times in the service's SQL
    *(1242, 1264, 1265, 1292, 1364, 1366, 1406, 1690, 1906, 3105, 3140, 3141),  # values
    *(1267, 1270, 1271, 1300, 1977, 3854, 3988),  # text that a character set lacks
)
# The classes of SQLSTATE for values and constraints, and those that only a `signal` of the service has.
_OF_DATA: Final = re.compile(r"0[12]|2[123]|4[45]|[5689I-RT-WYZ]")


class Lost(BrokerUnavailable):
    """The connection ended during a statement, which may have taken effect."""


def number(error: BaseException | None) -> int:
    """Return the number of an error of any MySQL driver, also behind ours. 0 if it has none."""
    return mysql_number(error.__cause__ if isinstance(error, BrokerError) else error)


def _state(error: BaseException) -> str:
    return getattr(error.__cause__ if isinstance(error, BrokerError) else error, "sqlstate", None) or ""


def is_lost(error: BaseException) -> bool:
    """Return whether the connection cannot be used after this error of the driver."""
    code = number(error)
    return (code < 1000 or 2000 <= code < 3000 or code in _ENDED) and not refuses_row(error)  # a trigger's number


def takes_no_writes(error: BaseException) -> bool:
    """Return whether an error of any MySQL driver says that the server is read-only or shuts down."""
    if number(error) == _PREVENTED:
        return re.search("read[-_ ]only", str(error)) is not None
    return number(error) in (_SHUTDOWN, *READ_ONLY)


def translated(error: BaseException, doing: str) -> BrokerError:
    """Return the streamfw error for an error that occurred while `doing`. Raise it ``from error``."""
    code = number(error)
    said = one_line(str(error.args[-1] if error.args else type(error).__name__)[:300])
    text = f"MySQL: {doing}: {said}{f' (error {code})' if code else ''}"
    if isinstance(error.__cause__, ssl.SSLCertVerificationError):
        return BrokerRefused(f"{text}; check ssl_mode and ca")
    if alert := certificate_alert(error):
        return BrokerRefused(f"MySQL: {doing}: {alert}; check cert and key")
    if code in _ADVICE:
        refused = BrokerRefused(f"{text}; {_ADVICE[code]}")
        refused.of_rights = _ADVICE[code] == _RIGHT
        return refused
    if code in (1146, 1176) and "streamfw_" in said:  # no such table or index
        return BrokerRefused(f"{text}; run `streamfw mysql migrate`")
    if is_lost(error):
        return Lost(text)
    if code in _TRANSIENT:
        return BrokerUnavailable(text)
    is_permanent = refuses_row(error) or code in _WRONG_SQL or _state(error).startswith("42")
    return BrokerRefused(text) if is_permanent else UnknownRefusal(text)


def failure(error: BrokerError) -> Failure | None:
    """See `Table.failure`."""
    if isinstance(error, Lost):
        return "cut"
    if number(error) in _LOCKED:
        return "locked"
    return "refused" if refuses_row(error) or isinstance(error.__cause__, TooLarge) else None


def refuses_row(error: BaseException) -> bool:
    """Return whether a type, a constraint or a trigger objects to a row. For the errors of any MySQL driver."""
    code = number(error)
    return code in _DATA or (code not in _TRANSIENT and _OF_DATA.match(_state(error)) is not None)
