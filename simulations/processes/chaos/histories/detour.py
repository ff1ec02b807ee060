"""Sends all TCP connections of a worker and its watchdog through the scenario's proxy.

The watchdog's interpreter is isolated, so this file runs as a script there, and needs the standard library alone.
"""

from __future__ import annotations

import os
import runpy
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

VARIABLE: Final = "CHAOS_DETOUR"
"""The proxy's port, the worker's name and the folder of the notes, separated by spaces."""


def install() -> None:
    """Connect to the proxy instead, and leave it a note of the source and destination under the local port."""
    proxy_port, worker, notes = os.environ[VARIABLE].split(" ", 2)
    connect = socket.socket.connect

    def connect_to_proxy(self: socket.socket, address: Any) -> None:  # noqa: ANN401 - of any family
        if self.family == socket.AF_INET and self.type == socket.SOCK_STREAM:
            if not self.getsockname()[1]:
                self.bind(("127.0.0.1", 0))
            Path(notes, str(self.getsockname()[1])).write_text(f"{worker} {address[1]}")
            address = "127.0.0.1", int(proxy_port)
        connect(self, address)

    class Popen(subprocess.Popen[bytes]):
        def __init__(self, command: Any, **options: Any) -> None:  # noqa: ANN401 - those of `Popen`
            is_watchdog = command[1:3] == ["-I", "-S"]
            super().__init__([*command[:3], __file__, *command[3:]] if is_watchdog else command, **options)

    socket.socket.connect = connect_to_proxy  # type: ignore[method-assign,assignment]
    subprocess.Popen = Popen  # type: ignore[misc,assignment]


if __name__ == "__main__":
    install()
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
