"""New data directories for Postgres. A process runs `initdb` once per version, because a copy costs a tenth of that."""

import os
import secrets
import struct
import subprocess
from pathlib import Path

from streamfw_postgres.embedded.binaries import Account
from streamfw_postgres.embedded.data_directory import ensure_data_directory
from streamfw_postgres.embedded.processes import ServerPrograms
from streamfw_postgres.embedded.steps import Steps

__all__ = ["PASSWORD", "new_cluster"]

PASSWORD = secrets.token_urlsafe(16)
"""The password of the superuser in all these clusters."""

_IDENTIFIER = struct.Struct("=Q")
_CHECKSUM = struct.Struct("=I")
_IDENTIFIER_IN_LOG = 24  # the offset of `xlp_sysid` in the first page of a segment

_archives: dict[Path, bytes] = {}


def new_cluster(binaries: Path, account: Account, data: Path) -> Steps:
    """Create the directory `data` as `initdb` does, with a system identifier that no other cluster has."""
    if binaries not in _archives:
        programs = ServerPrograms(binaries, account, data.with_name("server.log"))
        with open(os.devnull, "rb") as no_lock:
            yield from ensure_data_directory(
                programs, data, user="postgres", password=PASSWORD, sync=False, lock_fd=no_lock.fileno()
            )
        _archives[binaries] = subprocess.check_output(["tar", "-cf", "-", "."], cwd=data)
        return
    data.mkdir(mode=0o700)
    subprocess.run(["tar", "-xf", "-"], cwd=data, input=_archives[binaries], check=True)
    _change_identifier(data)


def _change_identifier(data: Path) -> None:
    """The identifier is the first field of `pg_control`, whose last field is a checksum. The log repeats it."""
    control = data / "global/pg_control"
    content = bytearray(control.read_bytes())
    end = next(end for end in range(200, 512, 4) if _CHECKSUM.unpack_from(content, end)[0] == _crc32c(content[:end]))
    (old,) = _IDENTIFIER.unpack_from(content)
    new = old ^ (1 + secrets.randbelow(2**32 - 1))  # the upper half is the time of creation
    _IDENTIFIER.pack_into(content, 0, new)
    _CHECKSUM.pack_into(content, end, _crc32c(content[:end]))
    control.write_bytes(content)
    for segment in data.glob("pg_wal/0*"):
        with segment.open("r+b") as file:
            file.seek(_IDENTIFIER_IN_LOG)
            file.write(_IDENTIFIER.pack(new))


def _crc32c(content: bytearray) -> int:
    value = 0xFFFFFFFF
    for byte in content:
        value ^= byte
        for _ in range(8):
            value = (value >> 1) ^ (0x82F63B78 * (value & 1))
    return value ^ 0xFFFFFFFF
