"""The transport of frames between participants: a `Transport` over `simulations.world.network`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.errors import WireError
from protocol.separate_keys import SeparateKeys
from protocol.tokens import DAY_MS, new_grant, token_of
from simulations.world.event_queue import MS

if TYPE_CHECKING:
    from protocol.ports import FrameSink
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess


def secret_of(cluster: SimulatedCluster, participant: str) -> bytes:
    """Return a participant's credentials: the cluster secret, or its own key file."""
    keys = cluster.keys
    if not isinstance(keys, SeparateKeys):
        return cluster.secret
    grant = new_grant(cluster.name, participant, "participant", cluster.wall("") // MS - DAY_MS, 365 * DAY_MS)
    return keys.key_file(participant, token_of(keys, grant))


class SimulatedTransport:
    """The transport of one process."""

    def __init__(self, cluster: SimulatedCluster, process: ParticipantProcess) -> None:
        self._cluster = cluster
        self._process = process
        self._sink: FrameSink | None = None
        self.sent = b""
        """The most recently sent frame."""

    @property
    def address(self) -> str:
        return self._cluster.address_of(self._process.name)

    async def start(self, sink: FrameSink) -> None:
        self._sink = sink
        if self._cluster.seals is not None:
            self._cluster.seals.watch(self._process, sink)
        if self._process not in self._cluster.fleet.duplicates:
            self._cluster.network.processes[self._process.name] = self._process
        self._process.entered()

    def set_peers(self, peers: dict[str, str]) -> None:
        if self._process.alive:
            self._process.peers = dict(peers)
            self._cluster.network.set_peers(self._process, self._process.peers)

    def send(self, peer: str, frame: bytes) -> bool:
        if not self._process.alive or peer not in self._process.peers:
            return False
        self.sent = frame
        if not self._cluster.fleet.loses_frames(self._process.place):
            self._cluster.network.send(self._process, peer, frame)
        return True

    async def close(self) -> None:
        self._sink = None
        self.set_peers({})

    # --- from the network, as callbacks of the loop -------------------------------------------------------------------

    def frame_received(self, frame: bytes) -> None:
        """Pass an incoming frame to the participant, unless its machine is partitioned."""
        if self._sink is not None and not self._cluster.fleet.loses_frames(self._process.place):
            self._process.observer.frame = frame
            try:
                if self._cluster.seals is None:
                    self._cluster.codec.verify_and_open(frame)
            except WireError:
                self._cluster.probes.hit("wire.refused")
            self._sink.frame_received(frame)

    def peer_connected(self, peer: str) -> None:
        """Report a new connection to the participant."""
        if self._sink is not None:
            self._sink.peer_connected(peer)

    def peer_disconnected(self, peer: str, reason: str) -> None:
        """Report a lost connection to the participant."""
        if self._sink is not None:
            self._sink.peer_disconnected(peer, reason)
