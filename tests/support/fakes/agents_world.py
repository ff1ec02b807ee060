"""Runs agents' turns and snapshots synchronously, without a participant, an event loop or a store.

The agent hosts, message encoding, snapshot capture and loading are real. The test takes the scheduler's place, the time
is the integer `now`, and the dict `packs` stands in for the store. Messages that a turn sends are returned in its
result, not delivered. A typical test::

    world = AgentWorld(Counter("a"))
    world.handle(Add(1))
    snapshots = world.epoch(1)
    host = world.restored(Counter("a"), snapshots["counter/a"])
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from participant.agents.failures.policies import DeadLettered
from participant.agents.hosting.host import AgentHost
from participant.agents.messaging.messages import MessageRegistry
from participant.snapshots.capture import Capturer
from participant.snapshots.loading import load_agent
from participant.state.fields import CutClock
from protocol.envelope import Envelope
from protocol.epochs.packs import BytesSource, PackReader

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from participant.agents.agent import Agent
    from participant.state.encoding.serializers import PickleAllowed
    from protocol.epochs.manifest import AgentSnapshot, ChunkRef


class AgentWorld:
    """One host per agent. `messages` lists message types to register besides those of the handlers."""

    def __init__(self, *agents: Agent, messages: Iterable[type] = ()) -> None:
        self.clock = CutClock()
        self.registry = MessageRegistry.of_agents(agents, messages)
        self.hosts = {agent.id: AgentHost(agent, self.registry, self.clock) for agent in agents}
        self.capturer = Capturer(self.clock)
        self.packs: dict[str, bytes] = {}
        self.now = 0
        self._sent = 0

    @property
    def host(self) -> AgentHost:
        """The only host."""
        (host,) = self.hosts.values()
        return host

    def envelope(self, message: object, target: str = "", source: str = "outside/ingest") -> tuple[Envelope, bytes]:
        """Return a message's envelope and its encoding. The default target is the first agent."""
        name, version, body = self.registry.encode(message)
        self._sent += 1
        identity = self._sent.to_bytes(16, "big")
        envelope = Envelope(identity, source, target or next(iter(self.hosts)), name, version, body)
        return envelope, msgspec.msgpack.encode(envelope)

    def put(self, message: object, target: str = "") -> None:
        """Add a message to an agent's mailbox without running a turn."""
        envelope, data = self.envelope(message, target)
        self.hosts[envelope.target].deliver(envelope, data)

    def run_next(self, host: AgentHost | None = None) -> Any:
        """Run one turn that does not wait. Returns its result, or the decision of the failure policy."""
        host = host or self.host
        turn = host.begin_turn(self.now)
        if isinstance(turn, DeadLettered):
            return turn
        try:
            coroutine = turn.start()
            if coroutine is not None:
                try:
                    coroutine.send(None)
                except StopIteration:
                    pass
                else:
                    raise AssertionError("the handler waits")
            return turn.commit(self.now)
        except AssertionError:
            raise
        except Exception as error:  # noqa: BLE001 - the failure policy handles any error
            return turn.rollback(error, self.now)

    def handle(self, message: object, target: str = "") -> Any:
        """Put a message and run a turn."""
        self.put(message, target)
        return self.run_next(self.hosts[target] if target else None)

    def epoch(
        self, number: int, *, during: Callable[[], object] = lambda: None, commit: bool = True
    ) -> dict[str, AgentSnapshot]:
        """Capture an epoch and return the snapshots by agent id. Its sizes go to `new_bytes` and `written_bytes`.

        `during` runs after the state is frozen and before it is encoded. With ``commit=False`` the epoch is dropped.
        """
        frozen = self.capturer.freeze(number, self.hosts.values(), now=self.now)
        during()
        self.drive(frozen.slices())
        self.drive(frozen.channel_slices([]))
        snapshots = {snapshot.id: snapshot for snapshot in frozen.agent_snapshots()}
        self.new_bytes = frozen.new_bytes
        self.written_bytes = frozen._writer.written_bytes
        if commit:
            self.capturer.committed(number)
        else:
            self.capturer.dropped(number)
        return snapshots

    def drive(self, slices: Iterable[Any]) -> int:
        """Run an incremental encoder to its end and store the packs that it yields. Return the number of slices."""
        steps = 0
        for pack in slices:
            steps += 1
            if pack is not None:
                self.packs[pack.digest] = pack.data
        return steps

    def read(self, refs: Iterable[ChunkRef]) -> bytes:
        """Verified bytes of chunks, joined."""
        return b"".join(PackReader(BytesSource(self.packs[ref.pack])).chunk(ref.digest) for ref in refs)

    def restored(self, agent: Agent, snapshot: AgentSnapshot, allowed: PickleAllowed | None = None) -> AgentHost:
        """Load a snapshot into a new agent and return its host."""
        host = AgentHost(agent, self.registry, CutClock())
        load_agent(host, snapshot, self.read, now=self.now, allowed=allowed)
        return host
