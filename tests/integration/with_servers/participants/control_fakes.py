"""Fakes at both ends of a participant's control connection."""

from __future__ import annotations

from participant.runtime.network.connection import client as control
from protocol.control.messages import Heartbeat, Register
from tests.integration.coordinators import CLUSTER


class Sink:
    """A participant as the control connection sees it."""

    def __init__(self) -> None:
        self.received: list = []
        self.lost: list[str] = []
        self.ended: list[Exception] = []
        self.session = 0

    def register_message(self) -> Register:
        return Register(cluster=CLUSTER, participant="a", boot_id="0" * 32, session=self.session)

    def heartbeat_message(self) -> Heartbeat | None:
        return Heartbeat(session=self.session) if self.session else None

    def control_received(self, message) -> None:
        self.received.append(message)
        self.session = getattr(message, "session", self.session)

    def control_disconnected(self, reason: str) -> None:
        self.lost.append(reason)

    def control_ended(self, error: Exception) -> None:
        self.ended.append(error)


class DeadDialer:
    """Nobody is there; each time in words that name the address, as asyncio does."""

    def __init__(self) -> None:
        self.dialed: list[str] = []

    async def __aenter__(self) -> None:
        pass

    async def __aexit__(self, *error: object) -> None:
        pass

    async def dial(self, url: str) -> control.ControlSocket:
        self.dialed.append(url)
        raise ConnectionRefusedError(f"Connect call failed {url}")
