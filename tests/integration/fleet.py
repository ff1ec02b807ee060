"""Participants over each transport, with a coordinator in memory."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Self

import msgspec
import pytest

from coordinator.runtime.embedded.in_memory import InMemoryCoordinator
from participant import Agent, Context, Participant, handler, value
from participant.runtime.network.connection.local import LocalControl
from participant.runtime.network.transports.memory import MemoryHub, MemoryTransport
from protocol.errors import FencedError
from protocol.ids import cluster_name
from protocol.keys import ClusterKeys
from protocol.offline.reader import EpochReader
from protocol.storage.memory import MemoryStore
from tests.integration.broker import Broker
from tests.support.waiting import until

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from protocol.ports import ObjectStore

SECRET = bytes(range(32))
KEYS = ClusterKeys.from_secret(SECRET)
CLUSTER = cluster_name("shop")


class Token(msgspec.Struct, frozen=True):
    """Money in transit, which is forwarded for a number of hops."""

    cents: int
    hops: int


class Holder(Agent, kind="holder"):
    """Keeps money, and passes tokens on to its neighbours in turn."""

    cents = value(int, default=1000)
    handled = value(int, default=0)

    def __init__(self, name: str, *neighbours: str, pause: float | None = None) -> None:
        super().__init__(name)
        self.neighbours = [f"holder/{neighbour}" for neighbour in neighbours]
        self.pause = pause

    @handler
    async def on_token(self, ctx: Context, token: Token) -> None:
        if self.pause is not None:
            await asyncio.sleep(self.pause)
        self.handled += 1
        if token.hops == 0 or not self.neighbours:
            self.cents += token.cents
            return
        target = self.neighbours[(self.handled + token.hops) % len(self.neighbours)]
        if self.cents > 0:
            self.cents -= 1
            ctx.send(target, Token(token.cents + 1, token.hops - 1))
        else:
            ctx.send(target, Token(token.cents, token.hops - 1))


async def end_abruptly(participant: Participant) -> None:
    """End a participant as a crash would: it says and writes nothing more."""
    participant._driver.end(FencedError("killed"))
    with pytest.raises(FencedError):
        await participant.__aexit__(None, None, None)


class Fleet:
    """Participants that reach each other, and what is needed to look at their epochs."""

    coordinator_class = InMemoryCoordinator

    def __init__(self, kind: str, folder: Path, *, store: ObjectStore | None = None) -> None:
        self.kind = kind
        self.folder = folder
        self.hub = MemoryHub()
        self.broker = Broker(folder) if kind == "mqtt" else None
        self.store = store or MemoryStore(CLUSTER)
        self.coordinator = self.coordinator_class(cluster=CLUSTER, store=self.store, keys=KEYS)
        self.participants: dict[str, Participant] = {}
        self.controls: dict[str, LocalControl] = {}
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        if self.broker is not None:
            await self.broker.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await self._stack.aclose()
        finally:
            await self.coordinator.close()
            if self.broker is not None:
                self.broker.kill()

    def make(self, name: str, *agents: Agent, **options) -> Participant:
        """A participant of this fleet that has not started. The caller starts and ends it."""
        usual = {
            "transport": self.broker.url if self.broker is not None else self.kind,
            "secret": SECRET,
            "control": LocalControl(self.coordinator),
            "wire": MemoryTransport(name, self.hub) if self.kind == "memory" else None,
        }
        return Participant(*agents, id=name, cluster=CLUSTER, store=self.store, **usual | options)

    async def join(self, name: str, *agents: Agent, **options) -> Participant:
        control = LocalControl(self.coordinator)
        participant = await self._stack.enter_async_context(self.make(name, *agents, control=control, **options))
        self.participants[name] = participant
        self.controls[name] = control
        return participant

    async def ring(self, names: Sequence[str], **options) -> None:
        """One holder each, in a cycle, and no channels but those of the cycle."""
        for index, name in enumerate(names):
            following = names[(index + 1) % len(names)]
            await self.join(name, Holder(name, following, **options), targets=(following,))
        await self.coordinator.wait_members(*names)

    async def mesh(self, names: Sequence[str], **options) -> None:
        for name in names:
            await self.join(name, Holder(name, *(other for other in names if other != name), **options))
        await self.coordinator.wait_members(*names)

    def holder(self, name: str) -> Holder:
        (agent,) = self.participants[name].agents
        assert isinstance(agent, Holder)
        return agent

    def reader(self, epoch: int) -> EpochReader:
        return EpochReader(self.store, self.coordinator.manifest(epoch))

    def money(self, epoch: int) -> tuple[int, int]:
        """(in states, in mailboxes and on channels) of an epoch."""
        reader = self.reader(epoch)
        states = sum(reader.state(agent).fields["cents"] for agent in reader.agents())
        envelopes = [envelope for agent in reader.agents() for envelope in reader.mailbox(agent)]
        for channel in reader.manifest.channels:
            envelopes += reader.channel(channel.source, channel.target)
        tokens = [
            msgspec.msgpack.decode(envelope.body, type=Token) for envelope in envelopes if envelope.type == "Token"
        ]
        return states, sum(token.cents for token in tokens)

    async def idle(self) -> None:
        """Until nothing moves any more."""
        await until(lambda: not any(one.busy or one.outgoing_bytes for one in self.participants.values()), "idle")
