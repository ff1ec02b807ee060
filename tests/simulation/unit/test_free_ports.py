"""Ports for processes that are about to start."""

import socket
import subprocess
import sys

from simulations.processes.demo import ports
from tests.support.prerequisites import ROOT


def test_another_process_that_searches_at_the_same_place_gets_none_of_our_ports():
    ours = ports.free_ports(ports.BLOCK + 1)
    assert len(set(ours)) == len(ours)
    code = f"from simulations.processes.demo import ports; ports._next = {ours[0]}; print(*ports.free_ports(4))"
    theirs = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT).split()
    assert len(theirs) == 4
    assert set(map(int, theirs)).isdisjoint(ours)


def test_a_port_on_which_somebody_listens_is_skipped():
    [port] = ports.free_ports(1)
    with socket.create_server(("127.0.0.1", port)):
        ports._next = port
        assert port not in ports.free_ports(1)
