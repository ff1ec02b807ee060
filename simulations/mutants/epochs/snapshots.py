"""Mutants of channels, the Chandy-Lamport algorithm, state capture and the leader's epoch protocol."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import msgspec

from simulations.mutants import setups
from simulations.mutants.registry import mutant
from simulations.world.event_queue import MS, SECOND
from simulations.world.patcher import Patcher

# --- channels ---------------------------------------------------------------------------------------------------------


@mutant("late-marker", caught_by="I1 I2 I3 I4")
def late_marker(patcher: Patcher) -> None:
    """A message overtakes the marker."""
    from protocol.channels.fifo import SendingEnd
    from protocol.channels.items import KIND_MARKER

    def make(put: Any) -> Any:  # noqa: ANN401 - the patched method
        held: dict[int, list[bytes]] = {}

        def late(self: SendingEnd, items: Any) -> None:  # noqa: ANN401 - mirrors the patched method
            if len(items) == 1 and items[0][0] == KIND_MARKER and id(self) not in held:
                held[id(self)] = list(items)
                return
            put(self, items)
            if id(self) in held:
                put(self, held.pop(id(self)))

        return late

    patcher.method(SendingEnd, "put", make)


@mutant("late-marker-seen", caught_by="P1", blind=False)
def late_marker_seen(patcher: Patcher) -> None:
    """A message overtakes the marker, with cut validation enabled."""
    late_marker(patcher)


@mutant("no-fifo", caught_by="I6", faults=("lose", "reorder"), world={**setups.BUSY, "broker": True})
def no_fifo(patcher: Patcher) -> None:
    """A frame after a sequence gap is accepted as the next one."""
    from protocol.channels.fifo import ReceivingEnd

    def make(accept: Any) -> Any:  # noqa: ANN401 - the patched method
        def out_of_order(self: ReceivingEnd, first_seq: int, items: list[bytes]) -> Any:  # noqa: ANN401 - mirrors the patched method
            if first_seq > self._accepted + 1:
                first_seq = self._accepted + 1
            return accept(self, first_seq, items)

        return out_of_order

    patcher.method(ReceivingEnd, "accept", make)


@mutant("repeats", caught_by="I6")
def repeats(patcher: Patcher) -> None:
    """A duplicate frame is delivered again."""
    from protocol.channels.fifo import ReceivingEnd

    def make(accept: Any) -> Any:  # noqa: ANN401 - the patched method
        def twice(self: ReceivingEnd, first_seq: int, items: list[bytes]) -> Any:  # noqa: ANN401 - mirrors the patched method
            if first_seq <= self._accepted:
                first_seq = self._accepted + 1
            return accept(self, first_seq, items)

        return twice

    patcher.method(ReceivingEnd, "accept", make)


@mutant(
    "early-ack",
    caught_by="L2",
    faults=("lose", "reorder"),
    world={
        **setups.SMALL,
        "workload": "bank",
        "tick_ns": 100 * MS,
        "broker": True,
        "reorder_bytes": 500,
        "interval_ns": SECOND,
    },
)
def early_ack(patcher: Patcher) -> None:
    """Out-of-order frames are acknowledged before they are delivered."""
    from protocol.channels.fifo import ReceivingEnd

    def make(_: Any) -> Any:  # noqa: ANN401 - the patched method
        def early(self: ReceivingEnd, through: int = 0) -> int:
            self.ack_due = False
            ahead = self._ahead
            return ahead[-1][0] + len(ahead[-1][1]) - 1 if ahead else self.received

        return early

    patcher.method(ReceivingEnd, "ack", make)


@mutant("no-resend", caught_by="I6 L1 L2 L3", faults=("lose",), world={**setups.SMALL, "broker": True})
def no_resend(patcher: Patcher) -> None:
    """Lost frames are not resent."""
    from protocol.channels.fifo import SendingEnd

    patcher.method(SendingEnd, "reconnected", lambda _: lambda self, now: None)
    patcher.method(SendingEnd, "timed_out", lambda _: lambda self, now: setattr(self, "_deadline", now + 10**9))


@mutant("old-session", caught_by="I1 I2 I4 I6")
def old_session(patcher: Patcher) -> None:
    """Frames from a peer's previous session are accepted."""
    from participant.machine.machine import ParticipantMachine

    def make(step: Any) -> Any:  # noqa: ANN401 - the patched method
        def lenient(self: Any, event: Any, now: Any) -> Any:  # noqa: ANN401 - mirrors the patched method
            header = getattr(event, "header", None)
            peer = self._streams.peers.get(header.source) if header is not None else None
            if header is not None and peer is not None and header.target_session == self.session:
                event = msgspec.structs.replace(
                    event, header=msgspec.structs.replace(header, source_session=peer.session)
                )
            return step(self, event, now)

        return lenient

    patcher.method(ParticipantMachine, "step", make)


# --- the snapshot machine ---------------------------------------------------------------------------------------------


@mutant("early-report", caught_by="I1", faults=(), world=setups.BUSY)
def early_report(patcher: Patcher) -> None:
    """A snapshot is reported before the last marker arrives."""
    from protocol.snapshot.chandy_lamport import ChannelClosed, SnapshotMachine

    def make(close: Any) -> Any:  # noqa: ANN401 - the patched method
        def mutated(self: SnapshotMachine, part: Any, channel: Any, closed_at: int) -> Any:  # noqa: ANN401 - mirrors the patched method
            early: list[Any] = []
            for other, recording in list(part.open.items()):
                if other != channel and recording is not None and recording.items:
                    del part.open[other]
                    last = recording.next - 1
                    part.closed[other] = last
                    early.append(
                        ChannelClosed(
                            epoch=part.epoch,
                            channel=other,
                            received=last - len(recording.items),
                            closed_at=last,
                            items=tuple(recording.items),
                        )
                    )
            return [*early, *close(self, part, channel, closed_at)]

        return mutated

    patcher.method(SnapshotMachine, "_close", make)


@mutant("stale-marker", caught_by="I1", faults=("abort", "slow"), world=setups.BUSY)
def stale_marker(patcher: Patcher) -> None:
    """The marker of an ended epoch counts for an open one."""
    from protocol.snapshot.chandy_lamport import SnapshotMachine

    def make(received: Any) -> Any:  # noqa: ANN401 - the patched method
        def lenient(self: SnapshotMachine, event: Any) -> Any:  # noqa: ANN401 - mirrors the patched method
            if event.epoch not in self._parts and not self.is_new(event.epoch) and self._parts:
                event = msgspec.structs.replace(event, epoch=min(self._parts))
            return received(self, event)

        return lenient

    patcher.method(SnapshotMachine, "_marker_received", make)


@mutant("newest-only", caught_by="I1", faults=(), world=setups.OVERLAPPING)
def newest_only(patcher: Patcher) -> None:
    """When epochs overlap, only the newest records messages correctly."""
    from protocol.snapshot.chandy_lamport import SnapshotMachine

    def make(record: Any) -> Any:  # noqa: ANN401 - the patched method
        def mutated(self: SnapshotMachine, recordings: Any, first: int, items: Any) -> Any:  # noqa: ANN401 - mirrors the patched method
            newest = max(recordings, key=lambda recording: recording.part.epoch)
            for recording in recordings:
                if recording is not newest and recording.items:
                    # The number of messages stays right: an earlier message replaces the missing one.
                    recording.items.extend([recording.items[0]] * len(items))
                    recording.next = first + len(items)
            kept = [recording for recording in recordings if recording is newest or not recording.items]
            return record(self, kept, first, items)

        return mutated

    patcher.method(SnapshotMachine, "_record", make)


@mutant("wrong-message", caught_by="I1 I5")
def first_marker_recorded(patcher: Patcher) -> None:
    """The last message of a batch is recorded as the one before."""
    from protocol.snapshot.chandy_lamport import SnapshotMachine

    def make(items_received: Any) -> Any:  # noqa: ANN401 - the patched method
        def forgetful(self: SnapshotMachine, event: Any) -> Any:  # noqa: ANN401 - mirrors the patched method
            if len(event.items) > 1:
                # The last message of every batch is recorded as the one before it.
                event = msgspec.structs.replace(event, items=[*event.items[:-1], event.items[-2]])
            return items_received(self, event)

        return forgetful

    patcher.method(SnapshotMachine, "_items_received", make)


# --- capture ----------------------------------------------------------------------------------------------------------


@mutant("live-state", caught_by="I26 I5", faults=(), world={**setups.BUSY, "slice_steps": 1, "turn_ns": MS})
def live_state(patcher: Patcher) -> None:
    """The epoch holds the state when it was encoded, not at the cut."""
    from participant.state.history import Cell

    def make(_: Any) -> Any:  # noqa: ANN401 - the patched method
        from participant.state.history import RELEASED

        def note(self: Cell, key: object, old: object) -> None:
            if self.clock.generation:
                self.interval().setdefault(key, RELEASED)

        return note

    patcher.method(Cell, "note", make)


@mutant("mailbox-forgotten", caught_by="I26")
def mailbox_forgotten(patcher: Patcher) -> None:
    """Mailboxes are not part of the cut."""
    from participant.snapshots.capture import Capturer

    def make(freeze: Any) -> Any:  # noqa: ANN401 - the patched method
        def without(self: Capturer, *args: Any, **kwargs: Any) -> Any:  # noqa: ANN401 - mirrors the patched method
            frozen = freeze(self, *args, **kwargs)
            busy = frozen._busy  # noqa: SLF001 - mutants patch internals
            for name, agent in list(busy.items()):
                busy[name] = agent._replace(mailbox=())
            return frozen

        return without

    patcher.method(Capturer, "freeze", make)


@mutant("unrouted-forgotten", caught_by="I1")
def unrouted_forgotten(patcher: Patcher) -> None:
    """Messages without a host are not part of the cut."""
    from participant.snapshots.capture import Capturer

    def make(freeze: Any) -> Any:  # noqa: ANN401 - the patched method
        def without(self: Capturer, *args: Any, **kwargs: Any) -> Any:  # noqa: ANN401 - mirrors the patched method
            kwargs["unrouted"] = ()
            return freeze(self, *args, **kwargs)

        return without

    patcher.method(Capturer, "freeze", make)


@mutant("channel-dropped", caught_by="I1 I12")
def channel_dropped(patcher: Patcher) -> None:
    """Recorded channel states are not written."""
    from participant.snapshots.capture import Frozen

    def make(slices: Any) -> Any:  # noqa: ANN401 - the patched method
        def fewer(self: Frozen, channels: Any) -> Any:  # noqa: ANN401 - mirrors the patched method
            # Recorded, but never written.
            return slices(self, [msgspec.structs.replace(channel, items=()) for channel in channels])

        return fewer

    patcher.method(Frozen, "channel_slices", make)


# --- coordinators -----------------------------------------------------------------------------------------------------


@mutant("any-report", caught_by="I1 I26 I7")
def any_report(patcher: Patcher) -> None:
    """A report of an older epoch counts for the open one."""
    from coordinator.leader.epochs import Epochs

    def make(report: Any) -> Any:  # noqa: ANN401 - the patched method
        def lenient(self: Epochs, lease: Any, message: Any, now: Any) -> Any:  # noqa: ANN401 - mirrors the patched method
            import msgspec

            is_open = self._context.ledger.epochs.open()
            if is_open and message.epoch < is_open[-1].epoch:
                report(self, lease, message, now)
                message = msgspec.structs.replace(message, epoch=is_open[-1].epoch)
            return report(self, lease, message, now)

        return lenient

    patcher.method(Epochs, "report", make)


@mutant("epoch-reused", caught_by="I10 I11")
def epoch_reused(patcher: Patcher) -> None:
    """An aborted epoch's number is used again."""
    from coordinator.ledger.epochs import Epochs
    from coordinator.ledger.records import ABORTED

    def make(start: Any) -> Any:  # noqa: ANN401 - the patched method
        def again(self: Any, command: Any) -> Any:  # noqa: ANN401 - mirrors the patched method
            state = self._state
            last = state.epochs.get(state.epoch)
            if last is not None and last.state == ABORTED and not self.open():
                del state.epochs[state.epoch]
                state.epoch -= 1
            return start(self, command)

        return again

    patcher.method(Epochs, "start", make)


@mutant("manifest-before-seal", caught_by="I9")
def manifest_before_seal(patcher: Patcher) -> None:
    """The manifest is written before the seal is in the log."""
    from coordinator.leader.epochs import Epochs
    from coordinator.leader.events import StoreManifest

    def make(assembled: Any) -> Any:  # noqa: ANN401 - the patched method
        def eager(self: Epochs, event: Any, now: Any) -> Any:  # noqa: ANN401 - mirrors the patched method
            assembled(self, event, now)
            self._context.out.append(StoreManifest(epoch=event.epoch, manifest=event.manifest, digest=event.digest))

        return eager

    patcher.method(Epochs, "assembled", make)


@mutant("commit-before-manifest", caught_by="I12")
def commit_before_manifest(patcher: Patcher) -> None:
    """An epoch commits while its manifest is still being written."""
    from coordinator.leader.epochs import Epochs

    def make(keep: Any) -> Any:  # noqa: ANN401 - the patched method
        def eager(self: Epochs, record: Any, notes: Any, now: Any) -> Any:  # noqa: ANN401 - mirrors the patched method
            keep(self, record, notes, now)
            if notes.storing and not notes.stored:
                notes.stored = True

        return eager

    patcher.method(Epochs, "_advance_sealed", make)


@mutant("told-at-seal", caught_by="I11")
def told_at_seal(patcher: Patcher) -> None:
    """The commit is announced at the seal."""
    from coordinator.leader.epochs import Epochs
    from protocol.control.messages import EpochCommitted

    def make(_: Any) -> Any:  # noqa: ANN401 - the patched method
        def early(self: Epochs, session: int, number: int) -> None:
            record = self._context.ledger.epochs.get(number)
            assert record is not None
            self._context.send(
                session,
                EpochCommitted(term=self._context.term, session=session, epoch=number, manifest=record.manifest),
            )

        return early

    patcher.method(Epochs, "_send_sealed", make)


@mutant("sealed-aborted", caught_by="I11", faults=("abort",), world=setups.SMALL)
def sealed_aborted(patcher: Patcher) -> None:
    """A sealed epoch can be aborted."""
    from coordinator.ledger.epochs import Epochs
    from coordinator.ledger.records import SEALED, STARTED

    def make(abort: Any) -> Any:  # noqa: ANN401 - the patched method
        def lenient(self: Any, command: Any) -> Any:  # noqa: ANN401 - mirrors the patched method
            record = self.get(command.epoch)
            if record is not None and record.state == SEALED:
                record.state = STARTED
            return abort(self, command)

        return lenient

    patcher.method(Epochs, "abort", make)


@mutant("any-term", caught_by="I20")
def any_term(patcher: Patcher) -> None:
    """The ledger accepts commands from a deposed leader."""
    from coordinator.ledger import Ledger

    patcher.method(Ledger, "_fenced", lambda _: lambda self, command: None)


@mutant(
    "obeys-any-term",
    caught_by="I20",
    faults=("split-leader",),
    world={**setups.SMALL, "coordinators": 3, "faults_ns": 8 * SECOND},
)
def obeys_any_term(patcher: Patcher) -> None:
    """Participants obey a deposed leader."""
    from participant.machine.machine import ParticipantMachine
    from protocol.ids import Term

    def make(step: Any) -> Any:  # noqa: ANN401 - the patched method
        def lenient(self: Any, event: Any, now: Any) -> Any:  # noqa: ANN401 - mirrors the patched method
            self.term = Term(0)
            return step(self, event, now)

        return lenient

    patcher.method(ParticipantMachine, "step", make)


@mutant("join-open", caught_by="AssertionError I1 I4 I7")
def join_open(patcher: Patcher) -> None:
    """The topology changes while an epoch is open."""
    from coordinator.leader.members import Members
    from coordinator.ledger.epochs import Epochs

    def make(keep: Any) -> Any:  # noqa: ANN401 - the patched method
        def mutated(self: Any, now: Any) -> None:  # noqa: ANN401 - mirrors the patched method
            epochs = vars(self._context.ledger.epochs)
            open_epochs = epochs["_open"]
            epochs["_open"] = []
            try:
                keep(self, now)
            finally:
                epochs["_open"] = open_epochs

        return mutated

    patcher.method(Epochs, "refuse_while_open", lambda _: lambda _self: None)
    patcher.method(Members, "reconcile_topology", make)


@mutant(
    "maker-matters",
    caught_by="L1 L3 P4",
    faults=("crash-leader", "depose"),
    world={**setups.SMALL, "coordinators": 3, "store_ns": 100 * MS},
)
def maker_matters(patcher: Patcher) -> None:
    """A manifest's bytes depend on the leader's term."""
    import coordinator.leader.epochs as leader_epochs

    def make(request_for: Any) -> Any:  # noqa: ANN401 - the patched function
        def mutated(state: Any, record: Any) -> Any:  # noqa: ANN401 - mirrors the patched function
            request = request_for(state, record)
            return replace(request, policy=f"{request.policy} in term {state.term}")

        return mutated

    patcher.method(leader_epochs, "request_for", make)


@mutant("no-retry", caught_by="L1", faults=("log-lose", "log-refuse"), world=setups.SMALL)
def no_retry(patcher: Patcher) -> None:
    """A lost proposal is not retried."""
    from coordinator.leader.proposals import Proposals

    patcher.method(Proposals, "attempt_failed", lambda _: lambda self, id_, now: None)
