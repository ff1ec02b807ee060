"""Agent hosts and a turn log writer for one participant, without an event loop or a disk.

The hosts, the writer and the replay are real. The list `World.batches` stands in for the log files. Two peers exist
only as names: all input comes from ``q``, and messages for remote agents go to ``r``.

A test delivers messages (`arrive`), runs turns (`run`) and collects their records (`flush`). It then replays the log
into a second `World` (`replayed`) and compares the `content` of the two.
"""

from dataclasses import dataclass
from typing import Any

import msgspec

from participant import Agent, Context, DeadLetter, Stop, handler, keyed, value
from participant.agents.failures.policies import DeadLettered
from participant.agents.hosting.host import AgentHost
from participant.agents.messaging.messages import MessageRegistry, encode_envelope
from participant.logs.turns.replay import Replay, Replayed
from participant.logs.turns.writer import TurnLogWriter
from participant.state.cells import WholeCell
from participant.state.encoding.serializers import _SEAL, PickleAllowed
from participant.state.history import CutClock
from participant.state.keyed_state import KeyedState
from protocol.envelope import Envelope
from protocol.ids import AgentId, Epoch
from protocol.system.uptime import Clocks

ALLOWED = PickleAllowed(Epoch(1), _SEAL)


@dataclass
class Note:
    text: str
    tags: list[str]


class Do(msgspec.Struct, frozen=True):
    """Operations that one turn executes in order, each as (name, text, number). See `do` for the names."""

    what: tuple[tuple[str, str, int], ...]


class Worker(Agent, kind="worker"):
    """An agent with one field of each storage form."""

    count = value(int, default=0)
    name = value(str)
    items = value(list[int], default=[])
    table = value(dict[str, int], default={})
    note = value(Note, default=Note("", []))
    numbers = keyed(str, int)
    notes = keyed(str, Note)
    failure = DeadLetter()

    @handler
    def on_do(self, ctx: Context, message: Do) -> None:
        for operation, text, number in message.what:
            if operation == "fail":
                raise ValueError(text)
            do(self, ctx, operation, text, number)


def do(agent: Any, ctx: Context, operation: str, text: str, number: int) -> None:
    """Apply one operation of a `Do` message to an agent that has the fields of `Worker`."""
    match operation:
        case "count":
            agent.count += number
        case "name":
            agent.name = text
        case "append":
            agent.items += [number] * (number % 5 + 1)
        case "edit":
            if agent.items:
                agent.items[number % len(agent.items)] = number
        case "shrink":
            del agent.items[number % (len(agent.items) + 1) :]
        case "table":
            agent.table[text] = number
        case "note":
            agent.note.tags.append(text)
        case "key":
            agent.numbers[text] = number
        case "unkey":
            agent.numbers.pop(text, None)
        case "clear":
            agent.notes.clear()
        case "keynote":
            agent.notes.setdefault(text, Note(text, []))
            agent.notes[text].tags.append(str(number))
        case "look":
            _ = (agent.items, agent.note, list(agent.notes.values()))
        case "local":
            ctx.send("worker/b", Do((("count", "", number),)))
        case "remote":
            ctx.send("worker/far", Do((("name", text, 0),)))
        case "nobody":
            ctx.send("worker/nobody", Do(()))
        case "timer":
            ctx.after(number + 1, Do((("key", text, number),)))


class Whole(Agent, kind="whole"):
    """An agent that saves its whole state with `capture` and `restore` instead of fields."""

    failure = Stop()

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.seen: list[str] = []

    def capture(self) -> Any:
        return self.seen

    def restore(self, state: Any) -> None:
        self.seen = list(state)

    @handler
    def on_do(self, ctx: Context, message: Do) -> None:
        for operation, text, _ in message.what:
            self.seen.append(text)
            if operation == "fail":
                raise ValueError(text)


class Pickled(Agent, kind="pickled", serializer="cloudpickle"):
    things = keyed(str, object)
    last = value(object, default=None)

    @handler
    def on_do(self, ctx: Context, message: Do) -> None:
        for _, text, number in message.what:
            self.things[text] = {number, text}
            self.last = complex(number, 1)


def agents() -> list[Agent]:
    return [Worker("a"), Worker("b"), Whole("w"), Pickled("p")]


class World:
    """Hosts and the writer of their log. A test starts each turn. `made` replaces the default `agents`."""

    def __init__(self, *, logged: bool = True, made: list[Agent] | None = None) -> None:
        made = agents() if made is None else made
        registry = MessageRegistry.of_agents(made)
        self.clock = CutClock()
        self.hosts = {agent.id: AgentHost(agent, registry, self.clock) for agent in made}
        for host in self.hosts.values():
            host.state.logged = logged
        self.registry = registry
        self.writer = TurnLogWriter()
        self.now = 1_000
        self.arrived = 0
        """Sequence number of the last message from ``q``."""
        self.sent = 0
        """Sequence number of the last message to ``r``."""
        self.batches: list[tuple[int, list[bytes]]] = []
        """The flushed batches, each as (number of its first record, records)."""
        self.next = 1
        """Number of the next record to be flushed."""
        self.remote: list[tuple[int, bytes]] = []
        """The messages to ``r``, each as (sequence number, encoded envelope)."""

    def message(self, agent: str, what: tuple[tuple[str, str, int], ...], identity: int) -> tuple[Envelope, bytes]:
        name, version, body = self.registry.encode(Do(what))
        envelope = Envelope(identity.to_bytes(16, "big"), AgentId("out/side"), AgentId(agent), name, version, body)  # type: ignore[arg-type]
        return envelope, encode_envelope(envelope)

    def arrive(self, agent: str, what: tuple[tuple[str, str, int], ...]) -> None:
        """Deliver and log a message from the remote participant ``q``."""
        self.arrived += 1
        envelope, data = self.message(agent, what, self.arrived)
        self.hosts[AgentId(agent)].deliver(envelope, data)
        self.writer.received("q", self.arrived, envelope, data)

    def run(self, agent: str) -> bool:
        """Run and log one turn of this agent. Return False if no message was ready."""
        host = self.hosts[AgentId(agent)]
        host.fire_timers(self.now)
        if not host.ready(self.now):
            return False
        envelope = host.mailbox[0][0]
        turn = host.begin_turn(self.now)
        assert not isinstance(turn, DeadLettered)
        attempt = turn.context.attempt
        try:
            turn.start()
            result = turn.commit(self.now)
        except Exception as error:  # noqa: BLE001 - the failure policy handles any error
            outcome = turn.rollback(error, self.now)
            self.writer.ended(
                envelope,
                stopped=not isinstance(outcome, DeadLettered),
                reason="it raised",
                attempts=attempt,
                at=self.now,
            )
            return True
        sends = []  # (peer, sequence number, envelope); only remote messages have the first two
        for outgoing, data in result.sends:
            target = self.hosts.get(outgoing.target)
            if target is not None:
                target.deliver(outgoing, data)
                sends.append(("", 0, data))
            elif outgoing.target == "worker/nobody":
                sends.append(("", 0, data))
            else:
                self.sent += 1
                self.remote.append((self.sent, data))
                sends.append(("r", self.sent, data))
        self.writer.turn(
            envelope,
            changes=list(result.changes),
            sends=sends,
            timers=result.timers,
            outputs=result.outputs,
            steps=result.steps,
            attempt=attempt,
            at=self.now,
            version=result.version,
            state=result.state,
        )
        return True

    def flush(self) -> None:
        """Move the writer's pending records into one batch, as a group commit does."""
        records = self.writer.take()
        if records:
            self.batches.append((self.next, records))
            self.next += len(records)


def body_of(records: list[bytes]) -> bytes:
    """Join encoded records into the body of a batch, which is a MessagePack array."""
    from participant.state.forms import container_header

    return b"".join((container_header(len(records), is_map=False), *records))


def replayed(world: World, into: World, *, after: int = 0, **positions: Any) -> Replayed:
    """Replay the log of `world` into the hosts of `into`, starting after record number `after`."""
    replay = Replay(into.hosts, allowed=ALLOWED, **positions)
    for first, records in world.batches:
        if first + len(records) > after + 1:
            replay.batch(body_of(records), first, after=after)
    return replay.finish(world.now, Clocks(world.now))


def content(world: World) -> dict[str, Any]:
    """Everything that a restart must restore."""
    by_agent: dict[str, Any] = {}
    for agent, host in world.hosts.items():
        fields: dict[str, Any] = {}
        for name, cell in host.state.cells.items():
            # Pickles of equal things may differ.
            load = cell.form.load if cell.serializer == "cloudpickle" else lambda stored: stored
            if isinstance(cell, KeyedState):
                fields[name] = {key: load(stored) for key, stored in cell.data.items()}
            elif isinstance(cell, WholeCell):
                fields[name] = list(host.agent.seen)  # type: ignore[attr-defined]
            else:
                fields[name] = load(cell.committed if hasattr(cell, "committed") else cell.stored)
        timers = sorted((due, data) for due, _, _, data in host.timers)
        by_agent[agent] = (fields, [data for _, data in host.mailbox], timers, host.stopped)
    return by_agent
