"""Checks that a graceful shutdown loses nothing and causes no rollback (invariant I40).

A departing participant takes a final cut. Its agents stay *suspended* in that snapshot (a `SuspendedPart`) until
another process resumes them. A participant that stays can release shards in the same way. Expected values come from the
ground truth, the simulator's own record of each cut.

* After its final cut the participant runs no turn, and no message is in flight to it.
* Each later epoch holds each of its agents once. The workload's conserved total (such as money) equals the sum of all
  agents' initial amounts.
* A resumed agent has the state, mailbox and timers of that cut. Each unrouted message is forwarded once.
"""

from __future__ import annotations

from collections import Counter
from copy import copy
from typing import TYPE_CHECKING, Any

import msgspec

from participant.agents.restoration import RESTORED_TYPE
from protocol.envelope import Envelope
from protocol.offline.reader import EpochReader
from simulations.oracles.recovery.timers import check_due, timers_of
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from coordinator.ledger import Ledger
    from participant.agents.hosting.host import AgentHost
    from participant.machine.events import ResumeAgents
    from protocol.epochs.manifest import Manifest
    from protocol.epochs.suspension import SuspendedPart
    from protocol.shards import Shards
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.oracles.ground_truth import RecordedCut

_decode = msgspec.msgpack.Decoder(Envelope).decode


def running(manifest: Manifest) -> Manifest:
    """A manifest without its suspended agents, for the oracles for cuts."""
    return msgspec.structs.replace(manifest, members=tuple(member for member in manifest.members if not member.left))


class Handovers:
    """The oracle for handovers, for one run."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._last: dict[int, RecordedCut] = {}
        """Session that has left -> its last cut."""
        self._released: dict[str, list[SuspendedPart]] = {}
        """Participant -> the parts with shards that it has released."""
        self._in_epoch: dict[int, tuple[SuspendedPart, ...]] = {}
        self._stay: dict[int, tuple[SuspendedPart, ...]] = {}
        """Incarnation -> what was suspended when it began."""
        self._known: dict[int, set[str]] = {}
        """Incarnation -> agents that its epochs have held."""

    def entry_applied(self, ledger: Ledger, command: dict[str, Any], result: dict[str, Any]) -> None:
        """Track suspended agents when a ledger entry is first applied."""
        if command["kind"] == "start":
            self._in_epoch[result["epoch"]] = ledger.state.suspended
        elif command["kind"] == "rollback":
            self._stay.setdefault(ledger.state.incarnation, ledger.state.suspended)
            if ledger.state.suspended:
                self._cluster.probes.hit("handover.suspended_over_rollback")
        elif command["kind"] == "commit":
            for part in ledger.state.suspended:
                if part.release and part.epoch == command["epoch"]:
                    self._released.setdefault(part.participant, []).append(part)
            for session in result.get("left", ()):
                self._last[session] = self._cluster.truth.cuts[session, command["epoch"]]
                self._check_channels(session)
                if any(member.session == session for member in ledger.participants.lost_members()):
                    raise Violation("I40", f"session {session} shut down gracefully but counts as lost")

    def has_left(self, session: int) -> bool:
        """Whether the last epoch of a session is committed. Its process may not have ended yet."""
        return session in self._last

    def suspended_in(self, epoch: int) -> list[str]:
        """Return the suspended agents that an epoch holds."""
        return [agent for part in self._in_epoch.get(epoch, ()) for agent in part.agents]

    def _check_channels(self, session: int) -> None:
        cut = self._last[session]
        process = self._cluster.truth.processes[session]
        for streams, counts in ((process.incoming, cut.received), (process.outgoing, cut.sent)):
            for stream in streams.values():
                if len(stream.sent) != counts[stream]:
                    raise Violation(
                        "I40", f"{process.name} leaves with {counts[stream]} of {len(stream.sent)} messages of {stream}"
                    )

    def ended(self, process: ParticipantProcess) -> None:
        """Check that a process whose shutdown was confirmed has not changed since its final cut."""
        cut = self._last.get(process.truth.session)
        if cut is None:
            raise Violation("I40", f"{process.name} may exit although no epoch has saved its agents")
        self._check_channels(process.truth.session)
        self._compare(f"{process.name} ends", process.truth.sleep.hosts(), cut)
        self._cluster.truth.turns.left(process.truth)
        self._cluster.probes.hit("handover.left")

    def released(self, process: ParticipantProcess, shards: Shards) -> None:
        """Check that the agents of released shards match the epoch that saved them."""
        hosts = [host for host in process.truth.sleep.hosts() if host.id in shards] if shards else []
        process.truth.sleep.released(shards)
        if not shards or process.truth.superseded:
            return
        part = next((part for part in reversed(self._released.get(process.name, ())) if part.shards == shards), None)
        if part is None:
            raise Violation("I50", f"{process.name} releases {shards}, but no epoch has saved them")
        if part.session == process.truth.session:
            self._compare(f"{process.name} releases {shards}", hosts, self._part(part, None))
        if hosts:
            self._cluster.probes.hit(
                "shards.released" if part.session == process.truth.session else "shards.released_after_crash"
            )

    def _part(self, part: SuspendedPart, rest: SuspendedPart | None) -> RecordedCut:
        return _resumed_part(self._cluster.truth.cuts[part.session, part.epoch], part, rest)

    def resumed(self, process: ParticipantProcess, effect: ResumeAgents, hosts: list[AgentHost]) -> None:
        """Check resumed agents against their final cut, and add them to their new host's record."""
        cluster = self._cluster
        truth = process.truth
        part = effect.order.part
        # These agents are new: the participant that declares them did not join in time.
        if not part.snapshot:
            truth.arrived += sum(map(cluster.workload.initial_amount, effect.order.agents))
            truth.resumed = effect.order.ticket
            return
        cut = self._part(part, part.without(effect.order.agents, effect.order.shards))
        where = f"{process.name} resumes agents of {part.participant}"
        self._compare(where, hosts, cut)
        # Timers are comparable only if every coordinator saw the epoch start, and so needs no wall clock for its age.
        if len(cluster.oracles.history.saw_start.get(part.epoch, ())) == len(cluster.log.names):
            for host in hosts:
                check_due(f"{where}, {host.id}", timers_of(host), cut.timers[host.id])
        if [data for _, data in effect.unrouted] != cut.unrouted:
            raise Violation("I40", f"{where} with {len(effect.unrouted)} of {len(cut.unrouted)} messages for others")
        truth.unrouted[:0] = [(envelope.target, data) for envelope, data in effect.unrouted]
        truth.seen_inputs |= cut.had
        truth.arrived += self.total_of([cut])
        truth.resumed = effect.order.ticket
        cluster.probes.hit("handover.resumed" if process.name == part.participant else "handover.taken")
        if cut.unrouted:
            cluster.probes.hit("handover.messages_held")

    def _compare(self, where: str, hosts: Collection[AgentHost], cut: RecordedCut) -> None:
        if {host.id for host in hosts} != cut.states.keys():
            raise Violation("I40", f"{where} with {[host.id for host in hosts]}, not {list(cut.states)}")
        for host in hosts:
            for aspect, actual, expected in (
                ("state", self._cluster.workload.forms.at_cut(host), cut.states[host.id]),
                (
                    "mailbox",
                    _without_restore_notices(data for _, data in host.unhandled()),
                    _without_restore_notices(cut.mailboxes[host.id]),
                ),
                ("timers", timers_of(host).keys(), cut.timers[host.id].keys()),
            ):
                if actual != expected:
                    raise Violation("I40", f"{where}, and {host.id} does not have the {aspect} of its last cut")

    def check_manifest(self, manifest: Manifest) -> None:
        """Check a manifest, after the oracles for its cut."""
        cluster = self._cluster
        workload = self._cluster.workload
        counts = Counter(agent for member in manifest.members for agent in member.agents)
        suspended = (agent for part in self._stay.get(manifest.incarnation, ()) for agent in part.agents)
        known = self._known.setdefault(manifest.incarnation, set(suspended))
        known.update(counts)
        for agent in sorted(known):
            if counts[agent] != 1:
                raise Violation("I40", f"epoch {manifest.epoch} holds {agent} {counts[agent]} times")
        reader = EpochReader(cluster.store.as_written, manifest)
        total = cluster.truth.rollbacks.totals[manifest.epoch]
        for member in manifest.members:
            if member.left:
                cluster.probes.hit("handover.in_epoch")
                total += sum(map(workload.carried, reader.unrouted(member.participant)))
                for agent in member.agents:
                    total += workload.held(reader.state(agent).fields)
                    total += sum(map(workload.carried, reader.mailbox(agent)))
        cluster.truth.rollbacks.totals[manifest.epoch] = total
        given_up = any(start.dropped for start in cluster.placements.begun.values())
        if not given_up and total != (initial_total := sum(map(workload.initial_amount, counts))):
            raise Violation("I40", f"epoch {manifest.epoch} holds {total}; its agents began with {initial_total}")

    # --- for the oracles for rollbacks --------------------------------------------------------------------------------

    def restored_cuts(self, epoch: int, incarnation: int) -> dict[str, RecordedCut]:
        """Return the part of each participant's cut that a rollback restores, without agents that stay suspended."""
        if not epoch:
            return {}
        truth = self._cluster.truth
        suspended = {(part.session, part.epoch): part for part in self._stay.get(incarnation, ())}
        cuts = {}
        for name, session in self._cluster.oracles.history.started[epoch].sessions.items():
            cut = truth.cuts[session, epoch]
            cuts[name] = _resumed_part(cut, None, suspended[session, epoch]) if (session, epoch) in suspended else cut
        for part in self._in_epoch.get(epoch, ()):
            cuts[part.row().participant] = self._part(part, suspended.get((part.session, part.epoch)))
        return cuts

    def staying(self, incarnation: int) -> list[RecordedCut]:
        """Return the cuts of the agents that stayed suspended when an incarnation started."""
        return [self._part(part, None) for part in self._stay.get(incarnation, ())]

    def total_of(self, cuts: Iterable[RecordedCut]) -> int:
        """Return the share of the workload's conserved total in these cuts."""
        workload = self._cluster.workload
        total = 0
        for cut in cuts:
            total += sum(map(workload.carried_bytes, cut.unrouted))
            for agent, state in cut.states.items():
                total += workload.held_bytes(state)
                total += sum(map(workload.carried_bytes, cut.mailboxes[agent]))
        return total


def _is_complete(cut: RecordedCut, part: SuspendedPart) -> bool:
    """Whether a part has all of a cut. A member that stays keeps other senders' messages, even without shards."""
    return not part.release and part.shards == cut.shards and all(map(part.holds, cut.states))


def _resumed_part(cut: RecordedCut, before: SuspendedPart | None, after: SuspendedPart | None) -> RecordedCut:
    """Return the part of a cut that is resumed: what was suspended before and is no longer suspended after.

    Args:
        cut: The participant's complete cut.
        before: The part that was suspended, or None for the entire cut.
        after: The part that stays suspended, or None if nothing does.
    """

    def is_resumed(agent: str) -> bool:
        was_suspended = before is None or before.holds(agent)
        return was_suspended and not (after is not None and after.holds(agent))

    resumed = copy(cut)
    resumed.states = {agent: state for agent, state in cut.states.items() if is_resumed(agent)}
    was_complete = before is None or _is_complete(cut, before)
    is_first_resume = was_complete and (after is None or not _is_complete(cut, after))
    resumed.unrouted = []
    for data in cut.unrouted:
        # An unrouted message moves with its sender. If that is not a local agent, it moves with the first resume.
        sender = _decode(data).source
        is_local = sender in cut.states or sender in cut.shards
        moves = is_resumed(sender) if is_local else is_first_resume
        if moves:
            resumed.unrouted.append(data)
    return resumed


def _without_restore_notices(mailbox: Iterable[bytes]) -> list[bytes]:
    return [data for data in mailbox if _decode(data).type != RESTORED_TYPE]
