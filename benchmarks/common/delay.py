"""A proxy on loopback that delays every byte, in a process of its own.

It uses ``select``, because the timers of event loops count whole milliseconds.
"""

import select
import socket
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress

__all__ = ["delayed"]


@contextmanager
def delayed(port: int, seconds: float) -> Iterator[int]:
    """Yield a port that leads to `port`, and adds `seconds` in each direction."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-I", __file__, str(listener.fileno()), str(port), str(seconds)]
        with subprocess.Popen(command, pass_fds=[listener.fileno()], stdin=subprocess.PIPE):
            yield listener.getsockname()[1]


def _serve(listener: socket.socket, port: int, seconds: float) -> None:
    """Forward until standard input ends."""
    peers: dict[socket.socket, socket.socket] = {}
    under_way: deque[tuple[float, socket.socket, bytes]] = deque()
    while True:
        pause = max(0.0, under_way[0][0] - time.monotonic()) if under_way else None
        for ready in select.select([sys.stdin, listener, *peers], [], [], pause)[0]:
            if not isinstance(ready, socket.socket):
                return
            if ready is listener:
                client, server = listener.accept()[0], socket.create_connection(("127.0.0.1", port))
                peers |= {client: server, server: client}
                for one in (client, server):
                    one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                continue
            data = b""
            with suppress(OSError):
                data = ready.recv(1 << 16)
            under_way.append((time.monotonic() + seconds, peers[ready] if data else peers.pop(ready), data))
        while under_way and under_way[0][0] <= time.monotonic():
            _, target, data = under_way.popleft()
            with suppress(OSError):
                if data:
                    target.sendall(data)
                else:
                    target.shutdown(socket.SHUT_WR)


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])), int(sys.argv[2]), float(sys.argv[3]))
