"""Where macOS differs, played on Linux: TCP sockets have no inode, and there is no /proc."""

import errno
import os
import socket
import subprocess
import sys

import pytest

from coordinator.runtime.embedded import api_socket
from protocol.system.folder import COORDINATOR_NAME

FORKS = """
import os, socket, stat
from protocol.system.descriptors import keep_from_children

real = os.fstat
os.fstat = lambda n: os.stat_result((real(n)[0], 0, 0, *real(n)[3:]))
with socket.socket() as failed_attempt:
    keep_from_children(failed_attempt.fileno())
    number = failed_attempt.fileno()
programs, ours = socket.create_server(("127.0.0.1", 0)), socket.socket()
assert programs.fileno() == number
keep_from_children(ours.fileno())
ours.connect(programs.getsockname())
if os.fork() == 0:
    print([stat.S_ISSOCK(real(each.fileno()).st_mode) for each in (programs, ours)], flush=True)
    os._exit(0)
os.wait()
"""


def test_forked_child_closes_our_sockets_but_keeps_one_that_reuses_a_descriptor():
    ended = subprocess.run([sys.executable, "-c", FORKS], capture_output=True, text=True, check=False)
    assert ended.stdout == "[True, False]\n", ended.stderr


def test_a_folder_with_a_long_path_has_its_socket_without_proc(tmp_path, monkeypatch):
    """The folder's path is too long for a Unix socket, and /proc is unavailable, as on macOS.

    The temporary short paths that replace it must be removed again.
    """

    def without_proc(real):
        def attach(self, address):
            if address.startswith("/proc/"):
                raise FileNotFoundError(errno.ENOENT, "no /proc")
            used.append(address)
            real(self, address)

        return attach

    used = []
    folder = tmp_path / ("Application Support" * 6)
    (folder / COORDINATOR_NAME).mkdir(parents=True)
    for name in ("bind", "connect"):
        monkeypatch.setattr(socket.socket, name, without_proc(getattr(socket.socket, name)))
    with pytest.raises(FileNotFoundError):
        api_socket.connect(folder)
    with api_socket.bind(folder) as listening, api_socket.connect(folder) as client, listening.accept()[0] as server:
        client.sendall(b"x")
        assert server.recv(1) == b"x"
    assert [os.path.lexists(os.path.dirname(path)) for path in used] == [False] * 3
    assert os.listdir(folder / COORDINATOR_NAME) == ["api.sock"]
