"""Where a participant listens and what it tells the others, on a host that has a network besides loopback."""

import json
import subprocess
import sys

import pytest

from tests.support.prerequisites import ROOT, need_namespaces

PROGRAM = """
import asyncio, json, sys
from simulations.processes.chaos.network import Network
Network(["c1"])  # This process has 10.77.1.1 towards c1, which has 10.77.1.2.
from participant.config import ParticipantConfig
from participant.runtime.shared.resources import make_wire
from protocol.keys import ClusterKeys

async def tell(settings):
    secret = bytes(range(32))
    config = ParticipantConfig(id="p1", cluster="shop", store="memory:x", secret=secret, **settings)
    wire = make_wire(config, ClusterKeys.from_secret(secret))
    await wire.start(object())
    print(wire._server.sockets[0].getsockname()[0], wire.address)
    await wire.close()

for settings in json.loads(sys.argv[1]):
    asyncio.run(tell(settings))
"""
ELSEWHERE = ["https://10.77.1.2:7400"]
CASES = [
    ({"coordinators": ELSEWHERE}, "10.77.1.1 ws://10.77.1.1:"),
    ({"coordinators": ["127.0.0.1:7400", "localhost:7401"]}, "127.0.0.1 ws://127.0.0.1:"),
    ({"coordinators": ["127.0.0.1:7400", "10.78.0.1:7400", *ELSEWHERE]}, "10.77.1.1 ws://10.77.1.1:"),
    ({"coordinators": ELSEWHERE, "listen": "127.0.0.1:7600"}, "127.0.0.1 ws://127.0.0.1:7600"),
    ({"coordinators": ELSEWHERE, "listen": "0.0.0.0:7600"}, "0.0.0.0 ws://10.77.1.1:7600"),
    ({"coordinators": ELSEWHERE, "listen": "0.0.0.0:7600", "advertise": "0.0.0.0:80"}, "0.0.0.0 ws://10.77.1.1:80"),
    ({"coordinators": ELSEWHERE, "listen": "0.0.0.0:7600", "advertise": "p1.test:0"}, "0.0.0.0 ws://p1.test:7600"),
    ({"coordinators": ELSEWHERE, "listen": "10.77.0.1:7600", "advertise": "[::]:80"}, "10.77.0.1 ws://10.77.0.1:80"),
    ({"coordinators": ["127.0.0.1:7400"], "listen": "0.0.0.0:7600"}, "0.0.0.0 ws://127.0.0.1:7600"),
    ({"coordinators": ["10.78.0.2:7400"]}, "127.0.0.1 ws://127.0.0.1:"),
]


@pytest.mark.timeout(60)
def test_participant_advertises_a_reachable_address_and_never_a_wildcard():
    need_namespaces()
    given = json.dumps([settings for settings, _ in CASES])
    done = subprocess.run([sys.executable, "-c", PROGRAM, given], capture_output=True, text=True, check=False, cwd=ROOT)
    assert done.returncode == 0, done.stderr
    for line, (settings, begins) in zip(done.stdout.splitlines(), CASES, strict=True):
        assert line.startswith(begins), settings
        assert not line.endswith(":0"), settings
    assert done.stderr.count("no route to") == 1
    assert "no route to 10.78.0.2, so only participants on this machine" in done.stderr
