"""Finds places in which processes that open the same database do not share its log or its locks.

SQLite keeps the files ``-wal`` and ``-shm`` beside the database, after following symbolic links. All processes must
open the same three files, and map ``-shm`` into the same memory: https://www.sqlite.org/wal.html, and sections 2.1 and
2.6 of https://www.sqlite.org/howtocorrupt.html. The database is never opened here, because closing a file drops all
locks that the process has on it.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

MOUNTS: Final = Path("/proc/self/mountinfo")  # only Linux has it; see proc_pid_mountinfo(5)
# The types of file systems, without the prefix "fuse.".
_OF_NETWORKS: Final = frozenset(
    {"nfs", "nfs4", "cifs", "smb3", "smbfs", "afs", "ceph", "ceph-fuse", "glusterfs", "lustre", "gpfs", "gfs2", "ocfs2"}
    | {"beegfs", "juicefs", "sshfs", "s3fs", "gcsfuse", "rclone", "blobfuse", "blobfuse2", "mountpoint-s3"}
)
_OF_HOSTS: Final = frozenset(
    {"9p", "virtiofs", "vboxsf", "vmhgfs", "vmhgfs-fuse", "prl_fs", "drvfs", "fakeowner", "grpcfuse", "osxfs"}
)
_ALONE: Final = (
    "the file is mounted without its directory, so each container has its own -wal file. Containers miss each other's "
    "messages, lose them when they are replaced, and can damage the database: mount the directory that holds the "
    "file, as in `-v ./data:/app/data`"
)
_LINKED: Final = (
    "the file has several names (hard links), and each name has its own -wal file. A process that opens another name "
    "misses messages and can damage the database: remove the other names, or make them symbolic links"
)
_ON_NETWORK: Final = (
    "the file is on a network file system ({}). Processes on different machines miss each other's messages and can "
    "damage the database: move the file to a local disk, or use a broker with a server"
)
_ON_HOST: Final = (
    "the file is in a folder that a virtual machine shares with its host ({}). Processes inside and outside of it miss "
    "each other's messages and can damage the database: move the file to the machine's own disk, such as a named "
    "volume of Docker"
)


class _Mount(NamedTuple):
    id: bytes
    parent: bytes
    point: Path
    kind: str


def location_warnings(path: str) -> list[str]:
    """Return what endangers a database at `path`, each with its remedy. The file need not exist."""
    real = Path(os.path.realpath(path))
    found = []
    with suppress(OSError):
        if real.is_file() and real.stat().st_nlink > 1:
            found.append(_LINKED)
    if (mount := _mount_of(real)) is not None:
        if mount.point == real:
            found.append(_ALONE)
        if mount.kind in _OF_NETWORKS:
            found.append(_ON_NETWORK.format(mount.kind))
        elif mount.kind in _OF_HOSTS and mount.point != Path("/"):  # sandboxes serve a container's own files that way
            found.append(_ON_HOST.format(mount.kind))
    return [f"SQLite {path}: {text}" for text in found]


def _mount_of(path: Path) -> _Mount | None:
    """Return the mount that has `path`. The list also has mounts that others hide, and its order means nothing."""
    above = [one for one in _mounts() if path.is_relative_to(one.point)]
    ids = {one.id for one in above}
    found = None
    inner = [one for one in above if one.parent not in ids or one.parent == one.id]
    while inner:
        found = min(inner, key=lambda one: len(one.point.parts))  # it hides its siblings with longer paths
        inner = [one for one in above if one.parent == found.id and one.id != found.id]
    return found


def _mounts() -> list[_Mount]:
    try:
        lines = MOUNTS.read_bytes().split(b"\n")
    except OSError:
        return []
    found = []
    for line in lines:
        if fields := re.match(rb"(\d+) (\d+) [^ ]+ [^ ]+ ([^ ]+) .*? - (?:fuse\.)?([^ ]+)", line):
            point = re.sub(rb"\\([0-3][0-7]{2})", lambda escape: bytes([int(escape[1], 8)]), fields[3])
            found.append(_Mount(fields[1], fields[2], Path(os.fsdecode(point)), os.fsdecode(fields[4])))
    return found
