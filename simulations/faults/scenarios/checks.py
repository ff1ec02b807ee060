"""Scenario-specific assertions, in addition to the oracles. `simulations.faults.scenarios.catalog` defines the runs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.epochs.digests import manifest_key
from protocol.epochs.documents import decode_manifest
from protocol.offline.reader import EpochReader
from protocol.offline.verify import verify_epoch
from simulations.faults.scenarios.long_call import ASK, CALLER
from simulations.world.event_queue import MS, SECOND
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from coordinator.ledger import EpochRecord
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.faults.injection import Injector


def records(cluster: SimulatedCluster) -> list[EpochRecord]:
    """All epochs, from the most advanced replica."""
    processes = [process for process in cluster.log.processes.values() if process.alive]
    ledger = max(processes, key=lambda process: process.applied).ledger
    return [record for _, record in sorted(ledger.state.epochs.items())]


def require(holds: bool, text: str) -> None:  # noqa: FBT001 - an assertion's shape
    """Raise a `Violation` with `text` unless the condition holds."""
    if not holds:
        raise Violation("scenario", text)


def in_state(cluster: SimulatedCluster, state: str) -> list[EpochRecord]:
    """Epochs in this state."""
    return [record for record in records(cluster) if record.state == state]


def require_intact(cluster: SimulatedCluster, epoch: int) -> None:
    """Check that all objects of a committed epoch exist and are intact."""
    report = verify_epoch(cluster.store.objects, epoch, cluster.keys)
    require(report.ok, f"epoch {epoch} fails verification: {report.findings[:1]}")


def require_no_stale_epochs(cluster: SimulatedCluster) -> None:
    """No participant still takes part in an epoch that ended a while ago."""
    ended = cluster.oracles.history.ended_at
    for process in cluster.processes.values():
        if process.alive and process.asleep is None and process.dialer.line is not None:
            stuck = [
                epoch
                for epoch in process.machine.open_epochs
                if ended.get(epoch, 1 << 62) < cluster.world.now - 4 * SECOND
            ]
            require(not stuck, f"{process.name} still takes part in epochs {stuck}, which have ended")


# --- one for each scenario --------------------------------------------------------------------------------------------


def silent(cluster: SimulatedCluster, injector: Injector) -> None:
    """D1: the epoch aborts within 0.5 s of its deadline, naming the participant, the phase and its last contact."""
    require(injector.fired.get("pause", 0) == 1, "the pause did not happen")
    aborted = in_state(cluster, "aborted")
    require(bool(aborted), "no epoch was aborted although a participant was silent")
    for record in aborted:
        assert record.abort is not None
        require("p3" in (record.abort.participant, record.abort.cause), f"the abort does not name p3: {record.abort}")
        require(2 * SECOND <= record.took_ns <= 2500 * MS, f"epoch {record.epoch} took {record.took_ns / 1e9:.2f} s")
        require(record.epoch not in cluster.oracles.history.manifests, "an aborted epoch has a manifest")
    first = aborted[0].epoch
    last = aborted[-1].epoch
    abort = aborted[0].abort
    assert abort is not None
    require(abort.phase == "record", f"the epoch aborted in phase {abort.phase}, expected record")
    require("last heard" in abort.cause, f"the abort cause omits the time of last contact: {abort.cause}")
    committed = [record.epoch for record in in_state(cluster, "committed")]
    require(any(epoch > last for epoch in committed), "no epoch commits later")
    before = [epoch for epoch in committed if epoch < first]
    require(bool(before), "no epoch committed before the pause")
    require_intact(cluster, before[-1])
    numbers = [record.epoch for record in records(cluster)]
    require(len(set(numbers)) == len(numbers), "an epoch number was used twice")


def long_call(cluster: SimulatedCluster, injector: Injector) -> None:
    """D2: epochs commit during the call. They record that it is running, its id, and their own duration."""
    require(not in_state(cluster, "aborted"), "an epoch aborted during the long call")
    committed = [record for record in in_state(cluster, "committed") if record.members_count == 3]
    require(len(committed) >= 8, f"only {len(committed)} epochs committed during the long call")
    identities = set()
    for record in committed:
        require(
            record.took_ns < SECOND, f"epoch {record.epoch} took {record.took_ns / 1e9:.1f} s: it waits for the call"
        )
        for name, member in record.members.items():
            require(
                max(member.timings.values(), default=0) < SECOND,
                f"epoch {record.epoch}, {name}: {member.timings} count the call's time",
            )
        manifest = decode_manifest(
            cluster.store.objects.get(manifest_key(record.epoch), size_max=1 << 30), name=str(record.epoch)
        )
        reader = EpochReader(cluster.store.objects, manifest)
        caller = reader.state(CALLER)
        mailbox = reader.mailbox(CALLER)
        if not caller.running:
            continue  # the question had not arrived yet
        require(ASK.encode() in mailbox[0].body, f"epoch {record.epoch}: the first message is {mailbox[0].type}")
        require(not caller.fields.get("calls", 0), f"epoch {record.epoch} holds a part of a turn that has not ended")
        identities.add(mailbox[0].id)
        require(len(mailbox) > 1 or record is committed[0], f"epoch {record.epoch}: nothing waits behind the call")
    require(len(identities) == 1, f"the call has {len(identities)} ids across epochs, expected exactly one")


def slow_consumer(cluster: SimulatedCluster, injector: Injector) -> None:
    """D3: a slow consumer's mailbox is part of its state. No epoch waits until it is empty."""
    waiting = max(len(host.unhandled()) for process in cluster.processes.values() for host in process.hosts)
    require(waiting > 50, f"the longest mailbox has only {waiting} messages, so no consumer is slow")
    took = [record.took_ns for record in in_state(cluster, "committed")]
    require(len(took) >= 4, f"only {len(took)} epochs committed with a slow consumer")
    require(max(took) < SECOND, f"an epoch took {max(took) / 1e9:.2f} s: it waits for the consumer")


def recording_limit(cluster: SimulatedCluster, injector: Injector) -> None:
    """D3 with a memory limit: the epoch aborts and names the limit, and the memory stays below it."""
    limit = cluster.options.recording_bytes_max
    by_limit = [
        record
        for record in in_state(cluster, "aborted")
        if record.abort is not None and f"passed the limit of {limit}" in record.abort.cause
    ]
    require(len(by_limit) >= 2, f"{len(by_limit)} epochs abort because of the limit")
    for record in by_limit:
        assert record.abort is not None
        require(record.abort.participant.startswith("p"), f"the abort names no participant: {record.abort}")
    require(cluster.participant_deaths == 0, "a participant exited because of the recording limit")
    for process in cluster.processes.values():
        held = process.machine.statistics().get("snapshot_recorded_bytes", 0)
        require(held <= limit, f"{process.name} still holds {held} recorded bytes")
    require(cluster.truth.deliveries > 500, "agents were held up")


def sleeping_leader(cluster: SimulatedCluster, injector: Injector) -> None:
    """D6: a new leader commits while the old one is paused. The old one then steps down without any effect."""
    require(injector.fired.get("pause-coordinator", 0) == 1, "no leader was paused")
    require(cluster.log.term >= 2, "no new leader was elected")
    history = cluster.oracles.history
    during = [
        epoch
        for epoch, at in history.ended_at.items()
        if history.states[epoch] == "committed" and 5 * SECOND < at < 17 * SECOND
    ]
    require(len(during) >= 2, f"only epochs {during} committed while the old leader was paused")
    require(len(history.manifests) >= history.commits, "an epoch is committed without a manifest")
    leading = [name for name, process in cluster.log.processes.items() if process.alive and process.machine.leading]
    require(len(leading) == 1, f"{leading} believe that they lead")
    open_long = [
        record.epoch for record in records(cluster) if record.state == "sealed" and record.took_ns > 5 * SECOND
    ]
    require(not open_long, f"epochs {open_long} stay sealed")


def leader_dies(cluster: SimulatedCluster, injector: Injector) -> None:
    """D7: every epoch ends soon after a new leader is elected, on all participants, and the history is complete."""
    crashes = [kind for kind in injector.fired if kind.startswith("crash-at ")]
    require(len(crashes) == 1, f"{crashes} fired; one point was armed")
    history = cluster.oracles.history
    ended = [record for record in records(cluster) if record.state in ("committed", "aborted")]
    bound = cluster.options.deadline_ns + 3 * SECOND
    require(all(record.took_ns <= bound for record in ended), "an epoch outlived its deadline and a change of leader")
    require(len(history.states) == len(records(cluster)), "history of earlier epochs is lost")
    for record in in_state(cluster, "committed"):
        require(all(member.timings for member in record.members.values()), f"epoch {record.epoch} has lost its timings")
    require_no_stale_epochs(cluster)


def membership_changes(cluster: SimulatedCluster, injector: Injector) -> None:
    """D14: an epoch keeps its initial members. A leaving member finishes it, a crash aborts it, and nothing stalls."""
    for kind, times in (("leave", 2), ("crash", 1)):
        require(injector.fired.get(kind, 0) == times, f"{kind} happened {injector.fired.get(kind, 0)} times")
    sessions = {process.session: process for process in cluster.truth.processes.values()}
    first = {process.name: process.session for process in reversed(list(sessions.values()))}
    require(len(sessions) >= 7, f"a participant did not rejoin; sessions: {sorted(sessions)}")
    epochs = records(cluster)
    left = [record for record in epochs if record.state == "committed" and _open_at(cluster, record, 2 * SECOND)]
    require(
        any(record.members.get("p2") is not None and record.members["p2"].session == first["p2"] for record in left),
        "no epoch that was open when p2 left commits with its last state",
    )
    died = [record for record in epochs if record.state == "aborted" and _open_at(cluster, record, 5 * SECOND)]
    require(
        any(record.abort is not None and "p3" in f"{record.abort.participant} {record.abort.cause}" for record in died),
        f"no epoch was aborted because p3 died: {[record.abort for record in died]}",
    )
    new_sessions = [session for session, process in sessions.items() if process.name == "p3" and session != first["p3"]]
    for record in epochs:
        member = record.members.get("p3")
        if member is not None and member.session in new_sessions:
            require(record.epoch > died[-1].epoch, f"p3's new session is in epoch {record.epoch}, which predates it")
    require(cluster.oracles.history.commits >= 8, "too few epochs commit")


def _open_at(cluster: SimulatedCluster, record: EpochRecord, since: int) -> bool:
    """Whether this is the first epoch started at or after `since`: the one that a fault armed then would hit."""
    starts = cluster.oracles.history.started_at
    later = [epoch for epoch, at in starts.items() if at >= since]
    return bool(later) and record.epoch == min(later)


def clock_jumps(cluster: SimulatedCluster, injector: Injector) -> None:
    """D15: wall clock jumps affect no epoch number, duration or deadline. Simultaneous triggers share no epoch."""
    require(injector.fired.get("clock", 0) == 2, "the clocks did not jump")
    epochs = records(cluster)
    require([record.epoch for record in epochs] == sorted(record.epoch for record in epochs), "epochs are out of order")
    require(all(record.took_ns >= 0 and record.elapsed_ns >= 0 for record in epochs), "a duration is negative")
    require(all(record.took_ns < 5 * SECOND for record in epochs), "an epoch's duration includes the clock jump")
    require(not any(record.state == "aborted" for record in epochs), "a clock jump aborted an epoch")
    starts = [record.started_at for record in epochs]
    require(starts != sorted(starts), "no wall clock went back: nothing was tested")
    asked = injector.fired.get("trigger", 0)
    require(asked >= 5, "too few epochs were triggered")
    answers = {name: answer for name, answer in cluster.answers.items() if name.startswith("trigger-")}
    require(len(answers) == 2 * asked, f"{len(answers)} answers to {2 * asked} triggers")
    started = [answer["epoch"] for answer in answers.values() if answer["ok"]]
    require(len(set(started)) == len(started), f"two triggers share an epoch: {started}")
    require(bool(started), "no trigger started an epoch")
    for name, answer in answers.items():
        if not answer["ok"]:
            require(
                bool(answer.get("code") and answer.get("sentence")), f"{name} is refused without a reason: {answer}"
            )


def rotten_uploads(cluster: SimulatedCluster, injector: Injector) -> None:
    """An object damaged before the commit aborts its epoch in time. Later damage is detected afterwards (I16)."""
    hits = cluster.probes.hits
    require(hits.get("store.rotten_snapshot", 0) > 0, "no local snapshot was corrupted")
    undetected = hits.get("rot.noticed_by_assembler", 0) == 0
    require(not undetected or cluster.options.disk, "no assembler read a corrupt snapshot")
    aborted = [record for record in in_state(cluster, "aborted") if record.abort and record.abort.phase == "assemble"]
    require(bool(aborted), "no epoch was aborted when its cut was read")
    for record in aborted:
        assert record.abort is not None
        require(record.took_ns <= record.deadline_ns + 500 * MS, f"epoch {record.epoch} outlived its deadline")
        require("snapshots/" in record.abort.cause, f"the cause names no object: {record.abort.cause}")
    after = [at for epoch, at in cluster.oracles.history.ended_at.items() if epoch > aborted[-1].epoch]
    require(len(after) >= 3, "later epochs are held up")
    late = [record for record in in_state(cluster, "committed") if record.epoch > aborted[-1].epoch]
    require(len(late) >= 3, f"only {len(late)} epochs committed after the last corrupt one")


def abandoned_epoch(cluster: SimulatedCluster, injector: Injector) -> None:
    """A sealed epoch that cannot be finished ends within seconds, with a cause, and does not delay later ones (P4)."""
    history = cluster.oracles.history
    require(injector.fired.get("store-rot-sealed", 0) == 1, "no sealed epoch was corrupted")
    require(len(history.abandoned) == 1, f"expected one abandoned epoch, got {list(history.abandoned)}")
    (number,) = history.abandoned
    (record,) = [epoch for epoch in in_state(cluster, "aborted") if epoch.epoch == number]
    assert record.abort is not None
    require(
        "snapshots/" in record.abort.cause or "was abandoned" in record.abort.cause, f"no object: {record.abort.cause}"
    )
    later = [epoch for epoch in in_state(cluster, "committed") if epoch.epoch > number]
    require(len(later) >= 3, f"only {len(later)} epochs committed after the abandoned one")


def abandoned_with_paused_leader(cluster: SimulatedCluster, injector: Injector) -> None:
    """Like `abandoned_epoch`, and the paused leader's late attempt to store the manifest is rejected (I9, I11)."""
    abandoned_epoch(cluster, injector)
    require(cluster.probes.hits.get("manifest.refused", 0) >= 1, "no manifest write was rejected by the tombstone")


def found_stored(cluster: SimulatedCluster, injector: Injector) -> None:
    """If the manifest exists when a leader tries to abandon the epoch, the epoch commits even if damaged (P2)."""
    require(injector.fired.get("store-rot-sealed", 0) == 1, "no sealed epoch was corrupted")
    require(not cluster.oracles.history.abandoned, f"epochs were abandoned: {list(cluster.oracles.history.abandoned)}")
    require(cluster.probes.hits.get("epoch.found_stored", 0) == 1, "no leader found its predecessor's manifest")
