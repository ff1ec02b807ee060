"""The catalog of fault kinds (`KINDS`), and the injector that applies a run's faults.

A `Fault` has a kind, a start time, a duration and a target. `simulations.faults.swarm` generates lists of them, and
`Injector.inject` schedules a list. `Injector.fired` counts only faults that took effect, since the others test nothing.

`cluster.healing` is true once the fault phase is over; no fault may start after that.
A *point* is a named failpoint in the protocol.

Run options: `elsewhere` (agents move between hosts), `disk` (the store is on a disk that may fail).
"""

from __future__ import annotations

import errno
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from coordinator.leader.events import AbortRequested, EpochTriggered, RestoreRequested
from protocol.epochs.digests import manifest_key
from protocol.ids import Epoch
from protocol.system.folder import LOG_NAME
from simulations.faults.blocked_loops import block_loop
from simulations.faults.chosen import PREFIX, ChosenFaults
from simulations.faults.deploys import deploy
from simulations.faults.disks import lose_disk
from simulations.faults.hosts import FLEET_KINDS
from simulations.faults.operators.asking import ask
from simulations.faults.operators.forking import take_fork
from simulations.faults.operators.operator import REASON
from simulations.faults.operators.requests import Goal
from simulations.faults.outages import OUTAGE_KINDS
from simulations.options import FOLLOWER, LEADER, PATIENT_NS, Fault
from simulations.oracles.stored.corruption import check_listing
from simulations.world.event_queue import SECOND
from simulations.world.names import first_of
from simulations.world.prng import sample, shuffled, stream

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.coordinator import CoordinatorProcess

TAKEOVER_NS: Final = 20 * SECOND
"""Time within which a crashed participant rejoins: a lease expiry, a registration and two topology changes."""


class Injector:
    """Applies the faults of one run."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._random = stream(cluster.options.seed, "faults")
        self.fired: dict[str, int] = {}
        """Fault kind -> number of faults that took effect."""
        self.chosen = ChosenFaults(cluster, self._begin, self.count)

    def inject(self, faults: list[Fault]) -> None:
        """Schedule each fault at its start time."""
        for fault in faults:
            if fault.kind.startswith(PREFIX):
                self.chosen.schedule(fault)
            else:
                self._cluster.world.at(fault.at_ns, self._random, self._begin, fault)

    def _begin(self, fault: Fault) -> bool:
        cluster = self._cluster
        if cluster.healing:
            return False
        if fault.who == LEADER:
            fault = replace(fault, who="p1" if cluster.log.leader is None else cluster.log.leader.place)
        elif fault.who == FOLLOWER:
            first_leads = cluster.log.leader is None or cluster.log.leader.place == "p1"
            fault = replace(fault, who="p2" if first_leads else "p1")
        cluster.trace.note(cluster.world.now, "fault", fault.kind, fault)
        begin, end = KINDS[fault.kind]
        if not begin(cluster, fault, self):
            return False
        self.count(fault.kind)
        if end is not None:
            cluster.world.after(fault.for_ns, self._random, self._end, fault, end)
        return True

    def _end(self, fault: Fault, end: _End) -> None:
        cluster = self._cluster
        if cluster.healing:
            return  # healing has ended it
        cluster.trace.note(cluster.world.now, "fault over", fault.kind, fault)
        end(cluster, fault)

    def count(self, kind: str) -> None:
        """Record that a fault of this kind took effect."""
        self.fired[kind] = self.fired.get(kind, 0) + 1
        self._cluster.probes.hit(f"fault.{kind}")


if TYPE_CHECKING:
    _Begin = Callable[[SimulatedCluster, Fault, Injector], bool]
    _End = Callable[[SimulatedCluster, Fault], None]


# --- participants and coordinators ------------------------------------------------------------------------------------


def _crash_participant(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    return _now_or_at(cluster, fault, injector, lambda _: cluster.crash_participant(fault.who, fault.for_ns))


def _now_or_at(cluster: SimulatedCluster, fault: Fault, injector: Injector, action: Callable[[str], bool]) -> bool:
    """Run `action` now, or when a process passes the fault's failpoint. Return whether it has already taken effect."""

    def strike(who: str) -> None:
        # After the step that passes the point: only a crash of the process itself may interrupt a step.
        cluster.world.at(cluster.world.now, injector._random, strike_now, who)  # noqa: SLF001 - one module

    def strike_now(who: str) -> None:
        if not cluster.healing and action(who):
            injector.count(fault.kind)

    if not fault.point:
        return action("")
    cluster.probes.arm(fault.point, fault.nth, strike)
    return False


def _crash_coordinator(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    return cluster.crash_coordinator(fault.who, fault.for_ns)


def _crash_leader(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    leader = cluster.log.leader
    return leader is not None and cluster.crash_coordinator(leader.name, fault.for_ns)


def _crash_all(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    crashed = [name for name in cluster.log.names if cluster.crash_coordinator(name, fault.for_ns)]
    return bool(crashed)


def _crash_at(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    def crash(who: str) -> None:
        crashed = cluster.crash_participant if who in cluster.targets else cluster.crash_coordinator
        if not cluster.healing and crashed(who, fault.for_ns):
            injector.count("crash-at")
            injector.count(f"crash-at {fault.point}")

    cluster.probes.arm(fault.point, fault.nth, crash)
    return False  # not done yet


def _abort(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """An operator aborts the newest epoch: now, or when the leader passes a point."""

    def ask(who: str) -> None:
        process = cluster.log.processes.get(who)
        newest = max(cluster.oracles.history.states, default=0)
        if cluster.healing or process is None or not process.alive or not newest:
            return
        injector.count("abort")
        process.feed(AbortRequested(request=f"abort-{newest}", epoch=newest, reason=REASON))

    if fault.point:
        cluster.probes.arm(fault.point, fault.nth, ask)
    elif cluster.log.leader is not None:
        leader = cluster.log.leader
        leader.enter(ask, leader.name)
    return False  # counted when the operator asks


def _trigger(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """Request two epochs at the same instant."""
    leader = cluster.log.leader
    if leader is None or not leader.alive:
        return False
    for number in range(2):
        leader.enter(leader.feed, EpochTriggered(request=f"trigger-{fault.at_ns}-{number}", reason="an operator"))
    return True


def _pause(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    process = cluster.processes.get(fault.who)
    if process is None or not process.alive or process.asleep is not None:
        return False
    process.suspend()
    cluster.world.after(fault.for_ns, injector._random, process.resume)  # noqa: SLF001 - one module
    return True


def _block_loop(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    return _now_or_at(cluster, fault, injector, lambda _: block_loop(cluster, fault))


def _pause_coordinator(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    def pause(who: str) -> bool:
        process = cluster.log.leader if not fault.who else cluster.log.processes.get(fault.who)
        if who:
            process = cluster.log.processes.get(who)
        if process is None or not process.alive or process.asleep is not None:
            return False
        process.suspend()
        cluster.log.check_leader()
        random = injector._random  # noqa: SLF001 - one module
        cluster.world.after(fault.for_ns, random, _wake_coordinator, cluster, process)
        return True

    return _now_or_at(cluster, fault, injector, pause)


def _wake_coordinator(cluster: SimulatedCluster, process: CoordinatorProcess) -> None:
    leader = cluster.log.leader
    process.resume()
    if process.alive:
        process.apply_through(len(cluster.log.entries))
        if leader is not None and leader is not process:
            process.enter(process.lost_leadership, leader.name, cluster.log.term)
    cluster.log.check_leader()


def _leave(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    def leave(_: str) -> bool:
        process = cluster.processes.get(fault.who)
        if process is None or not process.alive or not process.member:
            return False
        process.enter(process.leave)
        return True

    return _now_or_at(cluster, fault, injector, leave)


# --- network ----------------------------------------------------------------------------------------------------------


def _cut(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    return cluster.network.cut(fault.who, fault.other)


def _half_open(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    return cluster.network.half_open(fault.who, fault.other, fault.for_ns)


def _block(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    cluster.network.block(fault.who, fault.other)
    return True


def _unblock(cluster: SimulatedCluster, fault: Fault) -> None:
    cluster.network.unblock(fault.who, fault.other)


def _partition(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """Isolate one participant from its peers: in both directions, or only outgoing if `other` is ``out``."""
    for name in cluster.participants:
        if name != fault.who:
            cluster.network.block(fault.who, name)
            if fault.other != "out":
                cluster.network.block(name, fault.who)
    return True


def _end_partition(cluster: SimulatedCluster, fault: Fault) -> None:
    for name in cluster.participants:
        if name != fault.who:
            cluster.network.unblock(fault.who, name)
            if fault.other != "out":
                cluster.network.unblock(name, fault.who)


def _split(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    for source, target in _severed(cluster, fault):
        cluster.network.block(source, target)
    return bool(_severed(cluster, fault))


def _end_split_of(cluster: SimulatedCluster, fault: Fault) -> None:
    for source, target in _severed(cluster, fault):
        cluster.network.unblock(source, target)


def _severed(cluster: SimulatedCluster, fault: Fault) -> list[tuple[str, str]]:
    """Return the (source, target) links that a partition blocks. The result is the same at the fault's start and end.

    * ``partition-ring``: each participant still reaches its two neighbours.
    * ``partition-bridge``: two halves, and one participant that reaches both.
    * ``partition-halves``: two halves. If `other` is ``out``, only one direction is blocked.
    """
    order = shuffled(stream(fault.at_ns, "partition"), cluster.participants)
    count = len(order)
    position = {name: index for index, name in enumerate(order)}
    links = []
    for source in order:
        for target in order:
            source_index = position[source]
            target_index = position[target]
            distance = (source_index - target_index) % count
            across = (source_index < count // 2) != (target_index < count // 2)
            if (
                (fault.kind == "partition-ring" and distance not in {0, 1, count - 1})
                or (fault.kind == "partition-bridge" and across and count - 1 not in (source_index, target_index))
                or (
                    fault.kind == "partition-halves"
                    and across
                    and (fault.other != "out" or source_index < target_index)
                )
            ):
                links.append((source, target))
    return links


def _swizzle(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """The connections of some participants are blocked one after the other, and then released in another order."""
    random = injector._random  # noqa: SLF001 - one module
    half = max(1, fault.for_ns // 2)
    chosen = sample(random, cluster.participants, random.between(1, len(cluster.participants)))
    for name in chosen:
        clog = Fault(kind="swizzle", who=name)
        # Each block schedules its own end, unless the end of the fault phase comes first.
        cluster.world.after(random.below(half), random, _clog, cluster, clog, half + random.below(half), injector)
    return True


def _clog(cluster: SimulatedCluster, fault: Fault, for_ns: int, injector: Injector) -> None:
    if cluster.healing:
        return
    cluster.probes.hit("network.clogged")
    _partition(cluster, fault, injector)
    cluster.world.after(for_ns, injector._random, _unclog, cluster, fault)  # noqa: SLF001 - one module


def _unclog(cluster: SimulatedCluster, fault: Fault) -> None:
    if not cluster.healing:
        _end_partition(cluster, fault)


def _takeover(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """A participant dies. When it is back, frames that its earlier process had sent arrive, too."""
    if not cluster.crash_participant(fault.who, fault.for_ns):
        return False
    cluster.network.takeover_until = cluster.world.now + fault.for_ns + TAKEOVER_NS
    return True


def _slow(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    cluster.network.pipe(fault.who, fault.other).slow = fault.rate * 1_000_000
    return True


def _end_slow(cluster: SimulatedCluster, fault: Fault) -> None:
    cluster.network.pipe(fault.who, fault.other).slow = 0


def _rate(attribute: str) -> tuple[_Begin, _End]:
    """Return start and end functions for a fault that sets this probability on every pipe."""

    def begin(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
        for pipe in cluster.network.pipes():
            setattr(pipe, attribute, fault.rate)
        return cluster.options.broker

    def end(cluster: SimulatedCluster, fault: Fault) -> None:
        for pipe in cluster.network.pipes():
            setattr(pipe, attribute, 0)

    return begin, end


def _zombies(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    cluster.network.zombies = fault.rate
    return True


def _end_zombies(cluster: SimulatedCluster, fault: Fault) -> None:
    cluster.network.zombies = 0


def _replay(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    return cluster.network.replay(fault.who, fault.other, 8)


def _forge(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    return cluster.network.forge(fault.who, fault.other, 8)


# --- control connections ----------------------------------------------------------------------------------------------


def _cut_control(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    process = cluster.processes.get(fault.who)
    line = process.dialer.line if process is not None and process.alive else None
    if line is None:
        return False
    line.cut("cut")
    return True


def _block_control(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    cluster.block_control(fault.who, fault.other)
    return True


def _unblock_control(cluster: SimulatedCluster, fault: Fault) -> None:
    cluster.unblock_control(fault.who, fault.other)


# --- the replicated log -----------------------------------------------------------------------------------------------


def _isolate(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    cluster.log.isolate(fault.who)
    return True


def _rejoin(cluster: SimulatedCluster, fault: Fault) -> None:
    cluster.log.rejoin(fault.who)


def _depose(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    return cluster.log.depose()


def _split_leader(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """Isolate the leader from the other coordinators only, so that participants may talk to two leaders."""
    leader = cluster.log.leader
    if leader is None or not leader.alive or len(cluster.log.names) < 3:
        return False
    cluster.log.isolate(leader.name)
    random = injector._random  # noqa: SLF001 - one module
    for name in cluster.participants:
        for _ in range(4):
            cut = Fault(kind="cut-control", who=name)
            cluster.world.after(random.below(fault.for_ns), random, _cut_control, cluster, cut, injector)
    cluster.world.after(fault.for_ns, random, _end_split, cluster, leader.name)
    return True


def _end_split(cluster: SimulatedCluster, name: str) -> None:
    if not cluster.healing:
        cluster.log.rejoin(name)


def _log_rate(attribute: str) -> tuple[_Begin, _End]:
    def begin(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
        setattr(cluster.log, attribute, fault.rate)
        return True

    def end(cluster: SimulatedCluster, fault: Fault) -> None:
        setattr(cluster.log, attribute, 0)

    return begin, end


def _install(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """Isolate a coordinator so that it needs a snapshot to catch up."""
    cluster.log.wants_snapshot.add(fault.who)
    cluster.log.isolate(fault.who)
    return True


def _lag(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    cluster.log.lag = fault.rate * 1_000_000
    return True


def _end_lag(cluster: SimulatedCluster, fault: Fault) -> None:
    cluster.log.lag = 0


# --- store and clocks -------------------------------------------------------------------------------------------------


def _store_down(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    cluster.store.down.add(fault.who)
    return True


def _end_store_down(cluster: SimulatedCluster, fault: Fault) -> None:
    cluster.store.down.discard(fault.who)


def _store_rate(attribute: str) -> tuple[_Begin, _End]:
    def begin(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
        setattr(cluster.store, attribute, fault.rate)
        return True

    def end(cluster: SimulatedCluster, fault: Fault) -> None:
        setattr(cluster.store, attribute, 0)

    return begin, end


def _rot(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """Damage any object in the store."""
    return cluster.store.rot()


def _rot_sealed(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """Kill the leader right after it seals an epoch, and damage that epoch so that its manifest cannot be rebuilt.

    If `other` is ``operator``, an operator then aborts the epoch. If it is ``asleep``, the leader is only paused, and
    tries to store its prepared manifest when it resumes.
    """
    if fault.other == "asleep" and not cluster.options.recovery:  # without recovery this damaged epoch may commit
        return _rot_sealed_asleep(cluster, fault, injector)

    def strike(who: str) -> None:
        key = cluster.unstored_part(who, injector._random)  # noqa: SLF001 - one module
        if (
            cluster.healing
            or not key
            or not cluster.store.spoil(key)
            or not cluster.crash_coordinator(who, fault.for_ns)
        ):
            return
        injector.count(fault.kind)
        if fault.other == "operator":
            _abort(cluster, Fault(kind="abort", at_ns=fault.at_ns, point="cut.before_assemble", nth=3), injector)

    cluster.probes.arm("seal.applied", fault.nth, strike)
    return False  # counted when it is done


def _rot_sealed_asleep(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    def spoil(who: str) -> None:
        key = cluster.unstored_part(who, injector._random)  # noqa: SLF001 - one module
        if not cluster.healing and key and cluster.store.spoil(key):
            injector.count(fault.kind)

    # The seal proposal is in flight when the leader pauses, so the next leader finds the seal and the damage.
    point = "seal.before_propose"
    cluster.probes.arm(point, fault.nth, lambda _: cluster.probes.arm("cut.before_assemble", 1, spoil))
    asleep = Fault(kind="pause-coordinator", at_ns=fault.at_ns, for_ns=fault.for_ns, point=point, nth=fault.nth)
    return _pause_coordinator(cluster, asleep, injector)


def _stale_list(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """Listings of the store are old or empty."""
    stale_store = cluster.store.stale(fault.for_ns if fault.rate else cluster.world.now)
    checked = check_listing(cluster, stale_store)
    if checked:
        cluster.probes.hit("store.stale_list")
    return bool(checked)


def _power_cut(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    return cluster.options.disk and cluster.power_cut(fault.for_ns)


def _spoil_newest(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """Damage the newest epoch and crash a participant at the same time, provided that an older epoch is intact."""
    history = cluster.oracles.history
    spoiled = cluster.store.spoiled.originals
    keys = [
        manifest_key(Epoch(number))
        for number, state in history.states.items()
        if state == "committed"
        and number <= history.recoverable
        and number not in history.rolled_back_epochs
        and number not in cluster.oracles.collection.retired
    ]
    if len([key for key in keys if key not in spoiled]) < 2 or not history.recoverable:
        return False
    key = manifest_key(Epoch(history.recoverable))
    if key in spoiled or not cluster.store.spoil(key):
        return False
    cluster.crash_participant(fault.who, fault.for_ns)
    return True


def _twin(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """Freeze a participant, start a replacement with the same name, and later resume the frozen process."""
    frozen = cluster.freeze_with_twin(fault.who)
    if frozen is None:
        return False
    cluster.world.after(fault.for_ns, injector._random, frozen.resume)  # noqa: SLF001 - one module
    return True


def _stale_commands(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """Deliver commands for ended sessions to the sessions that follow them."""
    cluster.stale_command_rate = fault.rate
    return True


def _end_stale_commands(cluster: SimulatedCluster, fault: Fault) -> None:
    cluster.stale_command_rate = 0


def _clock(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    cluster.jump_wall(fault.who, -fault.for_ns if fault.rate else fault.for_ns)
    cluster.probes.hit("clock.stepped_back" if fault.rate else "clock.stepped_forward")
    return True


def _fork(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """Fork the newest epoch. The fork is run when this run is over."""
    if cluster.forks or cluster.forked is not None or cluster.options.elsewhere:
        return False
    forked = take_fork(cluster)
    if forked is not None:
        cluster.forks.append(forked)
    return forked is not None


# --- turn logs --------------------------------------------------------------------------------------------------------


def _crash_together(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """Several participants die at the same moment, and come back at different ones."""
    random = injector._random  # noqa: SLF001 - one module
    chosen = sample(random, cluster.participants, random.between(2, len(cluster.participants)))
    crashed = [cluster.crash_participant(name, fault.for_ns + random.below(2 * fault.for_ns)) for name in chosen]
    return any(crashed)


def _lose_local(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """A participant dies, and its disk has lost something. `rate` says what (`LocalDisk.lose`)."""
    if not cluster.crash_participant(fault.who, fault.for_ns):
        return False
    cluster.stop_machine(fault.who)  # no process may keep files of the old disk open
    # If the disk holds an effect ledger, only turns may be lost: a step without a record would run again.
    how = fault.rate % 4
    return cluster.disk_of(fault.who).lose(max(how, 2) if cluster.workload.has_external_effects else how)


def _rot_local(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """Crash a participant and corrupt its turn log."""
    return cluster.crash_participant(fault.who, fault.for_ns) and cluster.disk_of(fault.who).rot()


def _fail_local(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """The next sync of the log fails, and unsynced bytes are lost; or the disk is full at its next write."""
    files = cluster.disk_of(fault.who).files(LOG_NAME)
    if fault.rate % 2:
        files.fail_next_sync = errno.EIO
    else:
        files.fail_next_append = errno.ENOSPC
    return True


def _restore_all(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """An operator asks for a rollback to an epoch."""
    leader = cluster.log.leader
    if leader is None or not leader.alive or not leader.machine.leading or not cluster.oracles.history.recoverable:
        return False
    request = RestoreRequested(request=f"restore-at-{fault.at_ns}", epoch=None, reason=REASON)
    leader.enter(leader.feed, request)
    return True


# --- operator actions (runs with `Options.elsewhere`, in which agents can move or be renamed) -------------------------


def _operator_goal(kind: str) -> _Begin:
    """Return a start function that gives the operator a goal, now or at the fault's failpoint."""

    def begin(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
        if not cluster.options.elsewhere:
            return False

        def want(_: str) -> bool:
            cluster.operator.add_goal(Goal(kind=kind, who=fault.who, variant=fault.rate))
            return True

        return _now_or_at(cluster, fault, injector, want)

    return begin


def _gone(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """Permanently remove participants (`who`, or all but two), provided that others take over their agents."""
    if not 0 < cluster.options.takeover_ns < PATIENT_NS:
        return False
    names = [fault.who]
    if not fault.who:
        present = [name for name in cluster.participants if name not in cluster.absent]
        names = shuffled(stream(fault.at_ns, "gone"), present)[2:]
    away = [name for name in names if cluster.workload.may_remove(name) and cluster.take_down(name, for_good=True)]
    return bool(away)


def _grow(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """Start the spare participants, and spread the agents over all."""
    if (
        not cluster.spares
        or not cluster.options.takeover_ns
        or any(name not in cluster.absent for name in cluster.spares)
    ):
        return False
    for name in cluster.spares:
        cluster.bring_back(name)
    cluster.operator.add_goal(Goal(kind="spread"))
    return True


def _give_up(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """Keep a participant down while an operator abandons its agents. It restarts when the fault ends."""
    if not cluster.options.elsewhere or not cluster.take_down(fault.who, for_good=False):
        return False
    cluster.operator.add_goal(Goal(kind="give-up", who=fault.who))
    return True


def _end_give_up(cluster: SimulatedCluster, fault: Fault) -> None:
    cluster.bring_back(fault.who)


def _rename(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """A participant comes back with other names for its agents, and an operator maps them."""
    if not cluster.options.elsewhere or fault.who in cluster.spares or fault.who in cluster.absent:
        return False
    for agent in cluster.workload.agents(fault.who):
        cluster.workload.names.declare(first_of(agent.id))
    if not cluster.crash_participant(fault.who, fault.for_ns):
        cluster.world.after(fault.for_ns, injector._random, cluster.start_participant, fault.who)  # noqa: SLF001 - one module
    cluster.operator.add_goal(Goal(kind="rename", who=fault.who))
    return True


# --- drivers ----------------------------------------------------------------------------------------------------------


def _stop(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    return cluster.stop_gracefully(fault.who)


def _bad_client(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    return cluster.bad_client(fault.who)


def _half_open_control(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    return cluster.half_open_control(fault.who)


def _stuck(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """Make the store hang: now, or for the next process that passes a failpoint just before using it."""

    def begin(who: str) -> None:
        if not cluster.healing and cluster.drivers_stuck(who):
            injector.count(fault.kind)
            cluster.world.after(fault.for_ns, injector._random, end, who)  # noqa: SLF001 - one module

    def end(who: str) -> None:
        if not cluster.healing:
            cluster.drivers_freed(who)

    if not fault.point:
        return cluster.drivers_stuck(fault.who)
    cluster.probes.arm(fault.point, fault.nth, begin)
    return False  # counted when it begins


def _end_stuck(cluster: SimulatedCluster, fault: Fault) -> None:
    cluster.drivers_freed(fault.who)


KINDS: Final[dict[str, tuple[_Begin, _End | None]]] = {
    "crash": (_crash_participant, None),
    "crash-coordinator": (_crash_coordinator, None),
    "crash-leader": (_crash_leader, None),
    "crash-coordinators": (_crash_all, None),
    "crash-at": (_crash_at, None),
    "takeover": (_takeover, None),
    "abort": (_abort, None),
    "trigger": (_trigger, None),
    "ask": (ask, None),
    "pause": (_pause, None),
    "block-loop": (_block_loop, None),
    "pause-coordinator": (_pause_coordinator, None),
    "leave": (_leave, None),
    "cut": (_cut, None),
    "half-open": (_half_open, None),
    "block": (_block, _unblock),
    "partition": (_partition, _end_partition),
    "partition-ring": (_split, _end_split_of),
    "partition-bridge": (_split, _end_split_of),
    "partition-halves": (_split, _end_split_of),
    "swizzle": (_swizzle, None),
    "slow": (_slow, _end_slow),
    "duplicate": _rate("duplicate"),
    "reorder": _rate("reorder"),
    "lose": _rate("lose"),
    "replay": (_replay, None),
    "zombies": (_zombies, _end_zombies),
    "forge": (_forge, None),
    "cut-control": (_cut_control, None),
    "block-control": (_block_control, _unblock_control),
    "isolate-coordinator": (_isolate, _rejoin),
    "depose": (_depose, None),
    "split-leader": (_split_leader, None),
    "log-refuse": _log_rate("refuse"),
    "log-lose": _log_rate("lose"),
    "log-silent": _log_rate("silent"),
    "log-late": _log_rate("late"),
    "log-twice": _log_rate("twice"),
    "log-lag": (_lag, _end_lag),
    "log-install": (_install, _rejoin),
    "log-stale": _log_rate("stale"),
    "store-down": (_store_down, _end_store_down),
    "store-fail": _store_rate("fail"),
    "store-unheard": _store_rate("unheard"),
    "store-slow": _store_rate("slow"),
    "store-busy": _store_rate("busy"),
    "store-hang": _store_rate("hang"),
    "store-lose-delete": _store_rate("lose_delete"),
    "store-rot": (_rot, None),
    "store-rot-sealed": (_rot_sealed, None),
    "store-rot-upload": _store_rate("rot_upload"),
    "store-rot-manifest": _store_rate("rot_manifest"),
    "store-rot-read": _store_rate("rot_read"),
    "store-stale-list": (_stale_list, None),
    "disk-fsync": _store_rate("fsync_fails"),
    "disk-died": _store_rate("die_in_put"),
    "power-cut": (_power_cut, None),
    "clock": (_clock, None),
    "epoch-spoilt": (_spoil_newest, None),
    "twin": (_twin, None),
    "queued-orders": (_stale_commands, _end_stale_commands),
    "crash-together": (_crash_together, None),
    "disk-lost": (lambda cluster, fault, _: lose_disk(cluster, fault), None),
    "deploy": (deploy, None),
    "local-lost": (_lose_local, None),
    "local-rot": (_rot_local, None),
    "local-fails": (_fail_local, None),
    "restore": (_restore_all, None),
    "gone": (_gone, None),
    "grow": (_grow, None),
    "give-up": (_give_up, _end_give_up),
    "move": (_operator_goal("move"), None),
    "rename": (_rename, None),
    "swap": (_operator_goal("swap"), None),
    "go-back": (_operator_goal("back"), None),
    "wrong-restore": (_operator_goal("wrong"), None),
    "fork": (_fork, None),
    "stop": (_stop, None),
    "stop-coordinator": (_stop, None),
    "store-stuck": (_stuck, _end_stuck),
    "half-open-control": (_half_open_control, None),
    "stranger": (_bad_client, None),
    **FLEET_KINDS,
    **OUTAGE_KINDS,
}
"""Fault kind -> (start function, which returns whether it took effect; end function, called after `for_ns`)."""

STUCK_AT: Final = ("local.frozen", "local.encoded", "reports.applied", "seal.applied")
"""Points after which a driver uses the store."""
TURNS_ONLY: Final = ("crash-together", "local-fails", "local-lost", "local-rot", "restore")
"""Fault kinds that need a turn log."""
DRIVERS_ONLY: Final = ("half-open-control", "stop", "stop-coordinator", "store-stuck", "stranger")
"""Fault kinds that target the drivers. In runs with several kinds, each of these is enabled with probability 1/3."""
LOSSES_ONLY: Final = ("disk-lost",)
"""Fault kinds that need `Options.losses`, which allows entire disks to be lost."""
