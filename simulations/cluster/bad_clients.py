"""A client that has a participant's access token but violates the control protocol.

The coordinator must close this connection without affecting any other.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.control.messages import Heartbeat, Register, encode_control
from simulations.world.event_queue import Process
from simulations.world.prng import stream

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.lines import ControlLine
    from simulations.cluster.sockets import ClientSocket

_NO_SESSION = 1_000_000


class BadClient(Process):
    """One misbehaving connection to the leader. It acts as both the connection's client and that client's process."""

    def __init__(self, cluster: SimulatedCluster, name: str, number: int) -> None:
        super().__init__(cluster.world, stream(cluster.options.seed, f"stranger:{name}:{number}"), name)
        self.cluster = cluster
        self.control_random = self.random
        self.process = self
        self.sockets: dict[int, ClientSocket] = {}

    def begin(self) -> bool:
        """Connect, send something or nothing, and never read; returns whether there was a leader."""
        leader = self.cluster.log.leader
        if leader is None or not leader.alive or leader.asleep is not None:
            return False
        line = self.cluster.new_line(self, leader)
        leader.enter(leader.connected, line)
        for data in self._invalid_messages():
            line.put(data, up=True)
        return True

    def _invalid_messages(self) -> list[bytes]:
        random = self.random
        others = [name for name in self.cluster.participants if name != self.name]
        beat = encode_control(Heartbeat(session=1 + random.below(3)))
        match random.below(6):
            case 0:
                return []
            case 1:
                return [bytes(random.below(256) for _ in range(random.below(64)))]
            case 2:
                return [beat]
            case 3:
                return [self._register(self.name), beat]
            case 4:
                return [self._register(self.name), self._register(self.name)]
            case _:
                return [self._register(random.pick(others))]

    def _register(self, name: str) -> bytes:
        """A `Register` with a session that never existed. It must be refused."""
        message = Register(
            cluster=self.cluster.name,
            participant=name,
            boot_id="0" * 32,
            session=_NO_SESSION,
            incarnation=1,
        )
        return encode_control(message)

    def heard(self, line: ControlLine, data: bytes) -> None:
        """Ignore messages from the coordinator."""

    def line_lost(self, line: ControlLine, reason: str) -> None:
        """Do nothing: this client never reconnects."""
