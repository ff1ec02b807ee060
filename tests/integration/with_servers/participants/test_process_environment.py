"""A process with few open files, and one whose user has a module with the name of a package."""

import subprocess
import sys

import pytest

from tests.support.prerequisites import ROOT

FEW_FILES = """
import asyncio, contextlib, logging, os, resource, socket
from participant.runtime.network.transports.websocket import transport as websocket
from tests.integration.with_servers.network.transport_rig import Network

async def main():
    resource.setrlimit(resource.RLIMIT_NOFILE, (64, 300))
    websocket.HANDSHAKE_SECONDS = 1
    network = Network("websocket", None)
    async with network.stack:
        b, _ = await network.join("b")
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (300, 300)
        idle = [socket.create_connection(("127.0.0.1", b._port)) for _ in range(10)]
        files = []
        with contextlib.suppress(OSError):
            while True:
                files.append(os.dup(1))
        while b._shortage._due < 0:
            await asyncio.sleep(0.01)
        for each in files:
            os.close(each)
        while len(b._accepted) < 10:
            await asyncio.sleep(0.01)
        websocket.files_max = lambda: 8
        idle.append(socket.create_connection(("127.0.0.1", b._port)))
        for each in idle:
            assert await asyncio.to_thread(each.recv, 1) == b""
        assert b.statistics()["refused"]
        a, sink = await network.join("a")
        a.set_peers({"b": b.address})
        await sink.wait(lambda: "b" in sink.up)

asyncio.run(main())
"""


def test_descriptor_exhaustion_logs_one_line_and_idle_connections_are_closed_for_peers():
    ended = subprocess.run(
        [sys.executable, "-c", FEW_FILES], cwd=ROOT, capture_output=True, text=True, check=False, timeout=50
    )
    assert ended.returncode == 0, ended.stderr
    (line,) = ended.stderr.splitlines()
    assert "300 open files" in line


@pytest.mark.parametrize(
    ("file", "program"),
    [
        ("protocol.py", "import participant"),
        ("protocol/__init__.py", "import coordinator"),
        ("coordinator.py", "import simulations"),
        ("coordinator/__init__.py", "import asyncio, participant as p; asyncio.run(p.Participant(folder='f').run())"),
    ],
)
def test_a_module_that_hides_a_package_is_reported(tmp_path, file, program):
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).touch()
    ended = subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=False, timeout=50
    )
    assert f"ImportError: {tmp_path / file} hides Cleancut's package" in ended.stderr
