"""A simulated control connection ("line") between a participant and a coordinator.

Messages arrive in order in both directions until the connection breaks. `up` means towards the coordinator.

The connection can be half-open. The participant detects silence with pings, but the coordinator does not ping: it keeps
its end until the partition ends or the participant reconnects. It then briefly has two connections for one session.
"""

from __future__ import annotations

import asyncio
import errno
import os
from typing import TYPE_CHECKING, Final, TypeAlias
from urllib.parse import urlsplit

from simulations.cluster.sockets import ClientSocket
from simulations.world.event_queue import MS

if TYPE_CHECKING:
    from simulations.cluster.bad_clients import BadClient
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.coordinator import CoordinatorProcess
    from simulations.cluster.participant import ParticipantProcess

Client: TypeAlias = "SimulatedDialer | BadClient"
"""The side that opened the connection."""
PING_SECONDS: Final = 1.0
"""The same interval as in the production client."""
PONG_SECONDS: Final = 0.5
_GRACE_NS: Final = 1 * MS


class ControlLine:
    """One connection. A `None` message represents the close frame."""

    def __init__(self, number: int, client: Client, coordinator: CoordinatorProcess, window: int) -> None:
        self.number = number
        self.client = client
        self.coordinator = coordinator
        self.open = True
        self._last = {True: 0, False: 0}
        """When the newest message arrives, in each direction; True is up, to the coordinator."""
        self._held: list[tuple[bool, bytes | None]] = []
        """Messages that a partition holds back."""
        self._window = window
        self._unread = {True: 0, False: 0}
        """Bytes that were sent and not read yet, in each direction."""
        self._reason = ""
        self.probes = client.process.cluster.probes
        self.dead = False
        """If true, both directions are silently blocked, as if a router had forgotten the connection."""
        self.client_gone = False
        """The participant has given up; the coordinator does not know."""

    # --- from the sockets ---------------------------------------------------------------------------------------------

    def put(self, data: bytes, *, up: bool) -> None:
        """Send a message."""
        if not self.open or (up and self.client_gone):
            return
        self._unread[up] += len(data)
        self._send(data, up=up)

    def is_full(self, *, up: bool) -> bool:
        """Whether the sender has to wait."""
        return self.open and self._unread[up] > self._window

    def taken(self, size: int, *, up: bool) -> None:
        """Free `size` bytes of the window after a read, and wake the sender."""
        self._unread[up] -= size
        if not up:
            self.coordinator.enter(self._wake_sender, up)
        else:
            self.client.process.enter(self._wake_sender, up)

    def _wake_sender(self, up: bool) -> None:  # noqa: FBT001 - of the queue
        socket = (self.client if up else self.coordinator).sockets.get(self.number)
        if socket is not None:
            socket.wake_sender()

    def hang_up(self, reason: str, *, up: bool) -> None:
        """One end closes, after everything that it has sent."""
        if not self.open:
            return
        self._reason = reason
        self._send(None, up=up)

    def drop(self, reason: str, *, up: bool) -> None:
        """One end drops the connection. The other one notices if the network works."""
        if not up or not (self.blocked() or self.coordinator.asleep is not None):
            self.cut(reason)
        elif self.open and not self.client_gone:
            self.client_gone = True
            self._held = [(is_up, data) for is_up, data in self._held if is_up]
            self.probes.hit("control.half_gone")
            self.client.process.enter(self.client.line_lost, self, reason)

    def cut(self, reason: str) -> None:
        """The connection is gone; both sides notice."""
        if not self.open:
            return
        self.open = False
        self._held.clear()
        self.coordinator.enter(self.coordinator.disconnected, self, reason)
        self.client.process.enter(self.client.line_lost, self, reason)

    # --- delivery -----------------------------------------------------------------------------------------------------

    def blocked(self) -> bool:
        """Whether nothing gets through now."""
        process = self.client.process
        return self.dead or process.cluster.control_blocked(process.place, self.coordinator.name)

    def unblocked(self) -> None:
        """A partition is over. Messages that were held back arrive, in order."""
        if self.dead:
            return
        held = self._held
        self._held = []
        for up, data in held:
            self._arrive(up, data)
        if self.client_gone:
            process = self.client.process
            process.world.after(_GRACE_NS, process.control_random, self.cut, "reset by peer")

    def _send(self, data: bytes | None, *, up: bool) -> None:
        process = self.client.process
        sender = process if up else self.coordinator
        options = process.cluster.options
        travel = options.latency_ns + process.control_random.below(options.jitter_ns + 1)
        at = self._last[up] = max(self._last[up] + 1, sender.now + travel)
        sender.world.at(at, sender.random, self._arrive, up, data)

    def _arrive(self, up: bool, data: bytes | None) -> None:  # noqa: FBT001 - of the queue
        if not self.open or (self.client_gone and not up):
            return
        if self._held or self.blocked():
            self._held.append((up, data))
        elif data is None:
            self.cut(self._reason)
        elif up:
            self.coordinator.enter(self.coordinator.message_arrived, self, data)
        else:
            self.client.process.enter(self.client.heard, self, data)


class SimulatedDialer:
    """The `Dialer` of a participant's control client. It owns the client end of each connection."""

    def __init__(self, cluster: SimulatedCluster, process: ParticipantProcess) -> None:
        self._cluster = cluster
        self.process = process
        self.line: ControlLine | None = None
        """The most recent connection."""
        self.sockets: dict[int, ClientSocket] = {}

    async def __aenter__(self) -> None:
        """Do nothing: no setup is needed."""

    async def __aexit__(self, *error: object) -> None:
        """Close all sockets."""
        for socket in list(self.sockets.values()):
            await socket.close()

    async def dial(self, url: str) -> ClientSocket:
        """As `Dialer.dial`."""
        cluster = self._cluster
        process = self.process
        name = urlsplit(url).hostname or ""
        options = cluster.options
        travel = 2 * options.latency_ns + process.control_random.below(2 * options.jitter_ns + 1)
        await asyncio.sleep(travel / 1e9)
        coordinator = cluster.log.processes.get(name)
        if coordinator is None or not coordinator.alive:
            raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
        if cluster.control_blocked(process.place, name) or coordinator.asleep is not None:
            await process.loop.create_future()
        line = cluster.new_line(self, coordinator)
        coordinator.enter(coordinator.connected, line)
        if not line.open:
            raise ConnectionResetError("503 of the coordinator")
        socket = self.sockets[line.number] = ClientSocket(line, process.loop)
        self.line = line
        process.loop.call_later(PING_SECONDS, self._ping, line)
        return socket

    # --- from the line ------------------------------------------------------------------------------------------------

    def heard(self, line: ControlLine, data: bytes) -> None:
        """A message of the coordinator has arrived."""
        socket = self.sockets.get(line.number)
        if socket is not None:
            socket.arrived(data)

    def line_lost(self, line: ControlLine, reason: str) -> None:
        """A connection is gone."""
        socket = self.sockets.pop(line.number, None)
        if socket is not None:
            self.process.note("ControlLost", reason)
            socket.lost(reason)
        if self.line is line:
            self.line = None

    # --- pings --------------------------------------------------------------------------------------------------------

    def _silent(self, line: ControlLine) -> bool:
        return line.blocked() or line.coordinator.asleep is not None

    def _ping(self, line: ControlLine) -> None:
        if line.number in self.sockets:
            if self._silent(line):
                self.process.loop.call_later(PONG_SECONDS, self._no_pong, line)
            else:
                self.process.loop.call_later(PING_SECONDS, self._ping, line)

    def _no_pong(self, line: ControlLine) -> None:
        if line.number not in self.sockets:
            return
        if self._silent(line):
            line.drop("no answer to a ping", up=True)
        else:
            self.process.loop.call_later(PING_SECONDS, self._ping, line)
