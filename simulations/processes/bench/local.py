"""An in-process cluster for benchmarks: real participants and stores, with an in-memory coordinator."""

from __future__ import annotations

from typing import TYPE_CHECKING, Self

from coordinator.runtime.embedded.in_memory import InMemoryCoordinator
from participant import Participant
from participant.runtime.network.connection.local import LocalControl
from participant.runtime.network.transports.memory import MemoryHub, MemoryTransport
from protocol.ids import ClusterName
from protocol.keys import ClusterKeys
from protocol.storage import ensure_format
from protocol.storage.memory import MemoryStore

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from types import TracebackType

    from participant import Agent
    from protocol.ports import ObjectStore

CLUSTER = ClusterName("bench")
SECRET = b"a secret for benchmarks, 32 bytes"


class LocalParticipants:
    """One participant for each group of agents, called ``p0``, ``p1``, ...; an async context manager.

    Args:
        groups: The agents of each participant.
        store: Object store; default: one in memory.
        sockets: Send frames over WebSocket on the loopback interface, not through queues.
        messages: Message types that agents send but no agent handles.
    """

    def __init__(
        self,
        groups: Sequence[Sequence[Agent]],
        *,
        store: ObjectStore | None = None,
        sockets: bool = False,
        messages: Iterable[type] = (),
    ) -> None:
        self.store: ObjectStore = MemoryStore(CLUSTER) if store is None else store
        self.coordinator = InMemoryCoordinator(cluster=CLUSTER, store=self.store, keys=ClusterKeys.from_secret(SECRET))
        self._hub = None if sockets else MemoryHub()
        self._messages = tuple(messages)
        self.participants = [self._participant(f"p{number}", group) for number, group in enumerate(groups)]
        self._started: list[Participant] = []

    def _participant(self, name: str, agents: Sequence[Agent]) -> Participant:
        return Participant(
            *agents,
            id=name,
            cluster=CLUSTER,
            transport="websocket" if self._hub is None else "memory",
            store=self.store,
            secret=SECRET,
            messages=self._messages,
            control=LocalControl(self.coordinator),
            wire=None if self._hub is None else MemoryTransport(name, self._hub),
        )

    async def remove(self, participant: Participant) -> None:
        """Shut a participant down gracefully. Its agents wait for their next host."""
        await participant.leave()
        self._started.remove(participant)
        await participant.__aexit__(None, None, None)

    async def add(self, name: str, agents: Sequence[Agent]) -> Participant:
        """Start another participant, and wait until its agents run."""
        participant = await self._participant(name, agents).__aenter__()
        self._started.append(participant)
        await participant.wait_member()
        return participant

    async def __aenter__(self) -> Self:
        """Start, and wait until all are members."""
        ensure_format(self.store, CLUSTER)
        try:
            for participant in self.participants:
                await participant.__aenter__()
                self._started.append(participant)
            await self.coordinator.wait_members(*(participant.id for participant in self.participants))
        except BaseException:
            await self.__aexit__(None, None, None)
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Stop all participants and the coordinator."""
        for participant in self._started:
            await participant.__aexit__(kind, error, trace)
        await self.coordinator.close()
