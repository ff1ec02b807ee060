"""Checks where agents are placed, and how they are named, after a rollback.

I35: each agent of the epoch has exactly one host, under its current name, unless an operator abandoned it. Each
unrouted message is held by exactly one participant. A rename persists even across a rollback to an earlier epoch. Only
an operator who names an epoch redefines all names.

I36: a rejected restore request has no effect. After an accepted one, agents have the requested hosts and names.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

import msgspec

from protocol.envelope import Envelope
from simulations.world.names import first_of
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Iterable

    from coordinator.leader.events import RestoreRequested
    from coordinator.ledger import Ledger
    from protocol.snapshot.topology import Topology
    from simulations.cluster.cluster import SimulatedCluster

_decode = msgspec.msgpack.Decoder(Envelope).decode


class IncarnationStart:
    """The rollback that started an incarnation."""

    __slots__ = ("dropped", "epoch", "renames")

    def __init__(self, epoch: int, renames: dict[str, str], dropped: tuple[str, ...]) -> None:
        self.epoch = epoch
        self.renames = renames
        """Name in the epoch -> name from then on."""
        self.dropped = dropped
        """The abandoned agents, by their new names."""


class Placements:
    """Hosts and names of agents in all incarnations."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self.begun: dict[int, IncarnationStart] = {}
        self._given_up: dict[str, None] = {}
        """Agents that operators have abandoned."""
        self._given: dict[str, None] = {}
        """Names that agents were given in any incarnation."""
        self._ever_at: dict[str, set[str]] = {}
        """Participant -> the agents that any topology had there."""

    def beginning(self, incarnation: int) -> IncarnationStart:
        """Return how an incarnation started. Without a rollback, its epoch is 0."""
        return self.begun.get(incarnation) or IncarnationStart(0, {}, ())

    def was_abandoned(self, first: str) -> bool:
        """Whether the agent with this original name was abandoned in any incarnation."""
        return any(first_of(agent) == first for start in self.begun.values() for agent in start.dropped)

    def have_left(self) -> set[str]:
        """Return the original names of all agents ever hosted by a participant that has left permanently."""
        gone = self._cluster.have_left
        return {first_of(agent) for name in gone for agent in self._ever_at.get(name, ())}

    def entry_applied(self, ledger: Ledger) -> None:
        """Record the current placement when a ledger entry is first applied."""
        for member in ledger.state.topology.members:
            self._ever_at.setdefault(member.id, set()).update(member.agents)

    def is_stranded(self, ledger: Ledger) -> bool:
        """Whether a rollback needs an agent whose adoptive host left and then rejoined without it.

        Until the next epoch this looks like a lost host, so the agent waits for `takeover_after` or an operator.
        """
        cluster = self._cluster
        history = self._cluster.oracles.history
        live = [record for record in ledger.participants.all() if record.live]
        rejoined = (record for record in live if record.id in cluster.have_left)
        stranded = {
            agent for record in rejoined for agent in self._ever_at.get(record.id, ()) if agent not in record.declared
        }
        if history.recoverable:
            held = [agent for agents in history.started[history.recoverable].agents.values() for agent in agents]
            stranded &= {*held, *(cluster.workload.names.now(first_of(agent)) for agent in held)}
        return bool(stranded.difference(*(record.agents for record in live)))

    def rolled_back(self, ledger: Ledger, command: dict[str, Any], before: int) -> None:
        """Check and record the ledger entry that starts an incarnation.

        Args:
            ledger: The ledger of the replica that applied the entry.
            command: The entry.
            before: Incarnation that it ends.

        Raises:
            Violation: I35, I36.
        """
        cluster = self._cluster
        incarnation = int(command["incarnation"])
        epoch = int(command["epoch"])
        renames: dict[str, str] = dict(command.get("renames", ()))
        dropped = tuple(command.get("dropped", ()))
        asked = cluster.operator.asked_by(command["cause"])
        request = None if asked is None else asked[1]
        where = f"incarnation {incarnation} from epoch {epoch} ({command['cause'][:60]})"
        if asked is not None and asked[0].kind == "wrong":
            raise Violation("I36", f"{where} starts despite an invalid request: {request}")
        cuts = cluster.handovers.restored_cuts(epoch, incarnation)
        held = {agent: name for name, cut in cuts.items() for agent in cut.states}
        if epoch:
            self._check_names(where, renames, request, held, command, before)
        if request is not None and request.allow_unclaimed:
            self._given_up.update(dict.fromkeys(dropped))
        elif not self._given_up.keys() >= {*dropped}:
            raise Violation("I35", f"{where}: {dropped} were abandoned without permission")
        hosts: dict[str, list[str]] = {}
        for member in ledger.state.topology.members:
            for agent in (*member.agents, *filter(member.shards.__contains__, held)):
                hosts.setdefault(agent, []).append(member.id)
        for agent, host_ids in sorted(hosts.items()):
            if len(host_ids) > 1:
                raise Violation("I35", f"{where}: {agent} is hosted by {host_ids}")
        # A name that an agent was given before belongs to it, although this epoch does not have it yet.
        for agent in sorted(renames.keys() - {*renames.values()} - self._given.keys()):
            if agent in hosts:
                raise Violation(
                    "I35", f"{where}: {agent} is {renames[agent]} now, and hosted by {hosts[agent]} all the same"
                )
        for agent in sorted(renames.get(agent, agent) for agent in held):
            if (agent in hosts) == (agent in dropped):
                raise Violation(
                    "I35", f"{where}: {agent} is hosted by {hosts.get(agent)}, given up: {agent in dropped}"
                )
        if request is not None:
            for agent, name in request.moves:
                if hosts.get(agent) != [name] and hosts.get(renames.get(agent, agent)) != [name]:
                    raise Violation("I36", f"{where}: {agent} was to move to {name}, and is at {hosts.get(agent)}")
        self.begun[incarnation] = IncarnationStart(epoch, renames, dropped)
        self._given.update(dict.fromkeys(renames.values()))
        base = int(cluster.oracles.history.started[epoch].incarnation) if epoch else 0
        cluster.workload.names.began(incarnation, base, renames)
        for name, agents in (("renamed", renames), ("dropped", dropped)):
            if agents:
                cluster.probes.hit(f"restore.{name}")
        if epoch and any(hosts.get(renames.get(agent, agent), [name]) != [name] for agent, name in held.items()):
            cluster.probes.hit("restore.elsewhere")

    def _check_names(
        self,
        where: str,
        renames: dict[str, str],
        request: RestoreRequested | None,
        held: dict[str, str],
        command: dict[str, Any],
        before: int,
    ) -> None:
        epoch = int(command["epoch"])
        if request is not None and (request.epoch is not None or request.renames):
            expected = dict(request.renames)
        elif request is None and self._cluster.operator.has_named(epoch, command["cause"]):
            return  # an operator's request without a reason of its own
        else:
            expected = self.names_in(held, epoch, before)
        actual = {old: new for old, new in renames.items() if old in held and old != new}
        if actual != {old: new for old, new in expected.items() if old in held and old != new}:
            expected = {old: new for old, new in expected.items() if old != new}
            raise Violation("I35", f"{where}: agents are renamed by {actual}; asked for was {expected}")

    def names_in(self, held: Iterable[str], epoch: int, before: int) -> dict[str, str]:
        """Names of an epoch's agents in a later incarnation, after all renames on the way."""
        started = self._cluster.oracles.history.started
        target = started[epoch].incarnation
        names: dict[str, str] = {}
        incarnation = before
        path: list[IncarnationStart] = []
        while incarnation > target and incarnation in self.begun:
            path.append(self.begun[incarnation])
            base = path[-1].epoch
            incarnation = int(started[base].incarnation) if base else 0
        for agent in held:
            name = agent
            for beginning in reversed(path):
                name = beginning.renames.get(name, name)
            names[agent] = name
        return names

    # --- after all members restored -----------------------------------------------------------------------------------

    def _first_messages(self, epoch: int) -> list[bytes]:
        """Return an epoch's in-flight messages to on-demand agents that did not exist yet."""
        sessions = self._cluster.oracles.history.started[epoch].sessions.values()
        cuts = [self._cluster.truth.cuts[session, epoch] for session in sessions]
        sent = {stream: count for cut in cuts for stream, count in cut.sent.items()}
        return [
            data
            for cut in cuts
            if cut.shards
            for stream, received in cut.received.items()
            for data in stream.sent[received : sent.get(stream, 0)]
            if (target := _decode(data).target) in cut.shards
            and target not in cut.states
            and target not in cut.uncreated
        ]

    def check_unrouted(self, topology: Topology, incarnation: int) -> None:
        """Each unrouted message is kept by exactly one participant.

        Raises:
            Violation: I35.
        """
        cluster = self._cluster
        truth = cluster.truth
        beginning = self.beginning(incarnation)
        if not beginning.epoch:
            return
        expected: Counter[bytes] = Counter()
        for cut in cluster.handovers.restored_cuts(beginning.epoch, incarnation).values():
            expected.update(renamed(data, beginning.renames) for data in cut.unrouted)
        actual: Counter[bytes] = Counter()
        expected.update(renamed(data, beginning.renames) for data in self._first_messages(beginning.epoch))
        for member in topology.members:
            if member.session in truth.processes:  # one without agents may have died before it heard of its session
                actual.update(truth.processes[member.session].inherited)
        if actual != expected:
            raise Violation(
                "I35",
                f"incarnation {incarnation}: the {actual.total()} unrouted messages differ from "
                f"the {expected.total()} at the cut of epoch {beginning.epoch}",
            )


def renamed(data: bytes, renames: dict[str, str]) -> bytes:
    """An encoded message with the new names."""
    if not renames:
        return data
    envelope = _decode(data)
    source = renames.get(envelope.source)
    target = renames.get(envelope.target)
    if source is None and target is None:
        return data
    changed = msgspec.structs.replace(envelope, source=source or envelope.source, target=target or envelope.target)
    return msgspec.msgpack.encode(changed)
