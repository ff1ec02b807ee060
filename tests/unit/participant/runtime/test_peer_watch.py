"""When a silent peer becomes an alert, and when it ends being one."""

import logging
from types import SimpleNamespace

from participant.runtime.network.transports.peer_watch import PeerWatch
from protocol.limits import ALERTS_LISTED_MAX, PEER_SILENT_CHECKS
from protocol.members import Member


class World:
    """Transport and clock of p1."""

    address = "ws://10.0.0.1:7600"

    def __init__(self, **sessions):
        self.silent = {}
        self.due = []
        self.heartbeats = 0
        self.watch = PeerWatch("p1", self, self, self.beat)
        self.enter(**sessions)

    def enter(self, **sessions):
        members = [Member(id=name, session=session, address=f"ws://{name}:1") for name, session in sessions.items()]
        self.watch.entered(SimpleNamespace(topology=SimpleNamespace(members=members), peers=sessions))

    def look(self, times=1):
        for _ in range(times):
            (callback,) = self.due
            self.due = []
            callback()
        return [alert.peer for alert in self.watch.alerts()]

    def silent_peers(self):
        return self.silent

    def beat(self):
        self.heartbeats += 1

    def now(self):
        return 0

    def call_at(self, _at, callback):
        self.due.append(callback)
        return SimpleNamespace(cancel=self.due.clear)


def test_silent_peer_and_its_return_are_each_reported_once_immediately(caplog):
    caplog.set_level(logging.INFO)
    world = World(p2=2, p3=3)
    world.silent = {"p2": "no answer"}
    assert world.look(PEER_SILENT_CHECKS - 1) == []
    assert world.look() == ["p2"]
    assert world.heartbeats == 1
    assert world.look(20) == ["p2"]
    assert world.heartbeats == 1
    world.silent = {}
    assert world.look() == []
    assert world.heartbeats == 2
    assert caplog.messages == [
        "p1 at ws://10.0.0.1:7600 hears nothing from p2 at ws://p2:1: no answer; messages between them wait",
        "p1 can reach p2 again",
    ]


def test_silence_counts_only_without_a_break_and_within_one_session():
    world = World(p2=2, p3=3)
    for _ in range(3):
        world.silent = {}
        world.look()
        world.silent = {"p2": "", "p3": ""}
        assert world.look(PEER_SILENT_CHECKS - 1) == []
    world.enter(p2=4, p3=3)
    assert world.look() == ["p3"]
    world.enter(p2=4)
    assert world.watch.alerts() == []


def test_a_thousand_silent_peers_do_not_fill_the_log(caplog):
    world = World(**{f"q{number}": number for number in range(1_000)})
    world.silent = {f"q{number}": "" for number in range(1_000)}
    assert len(world.look(2 * PEER_SILENT_CHECKS)) == 1_000
    assert len(caplog.messages) == ALERTS_LISTED_MAX


def test_no_polling_happens_without_peers_or_after_shutdown():
    assert World().due == []
    world = World(p2=2)
    world.watch.stop()
    assert world.due == []
