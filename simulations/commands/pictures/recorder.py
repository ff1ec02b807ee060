"""Records when everything happened in a run, for its picture (`simulations.commands.explain`).

The simulator's ground truth (``cluster.truth``) knows what was sent and delivered, and where each cut falls. The
recorder is a trace that adds timestamps. It does not affect the run, whose digest is the same with or without it.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from simulations.faults.injection import KINDS
from simulations.options import Fault
from simulations.world.trace import Trace

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.oracles.ground_truth import RecordedCut, Stream

ENDED: Final = ("committed", "aborted")
_LASTING: Final = ("pause", "pause-coordinator", "half-open", "disk-full", "outage")


def is_lasting(fault: Fault) -> bool:
    """Whether a fault is in effect for its duration, unlike a crash, which happens at one instant."""
    return fault.kind in _LASTING or KINDS[fault.kind][1] is not None


@dataclass(slots=True)
class Times:
    """Send and delivery times of one stream's messages, indexed from 0."""

    put: list[int] = field(default_factory=list)
    delivered: list[int] = field(default_factory=list)


@dataclass(slots=True, kw_only=True)
class MarkerSeen:
    """A marker, with the times at which it was sent (`put`) and arrived."""

    epoch: int
    source: str
    target: str
    put: int
    arrived: int | None = None


@dataclass(slots=True, kw_only=True)
class EpochSeen:
    """The history of an epoch, from the replicated log."""

    number: int
    at: dict[str, int] = field(default_factory=dict)
    """State -> instant at which the epoch entered it, in order."""
    why: str = ""
    """Phase and cause of an abort."""

    @property
    def state(self) -> str:
        """The epoch's latest state."""
        return list(self.at)[-1]


class Recorder(Trace):
    """The recorder of one run, an argument of `simulations.run.run`."""

    def __init__(self) -> None:
        super().__init__()
        self.cluster: SimulatedCluster
        self.times: dict[Stream, Times] = {}
        self.markers: dict[tuple[int, int, int], MarkerSeen] = {}
        """Markers by epoch and the sessions of both ends."""
        self.epochs: dict[int, EpochSeen] = {}
        self.cuts: dict[int, dict[str, RecordedCut]] = {}
        """Epoch -> participant -> its cut."""
        self.orders: dict[tuple[int, str], int] = {}
        """(epoch, participant) -> when the command to start the epoch arrived."""
        self.stored: dict[tuple[int, str], int] = {}
        """Epoch, participant -> when its local snapshot was durable."""
        self.process_events: dict[str, list[tuple[int, str, str]]] = {}
        """Participant or coordinator -> (time, ``Started`` | ``Crashed`` | ``Ended``, description)."""
        self.faults: list[tuple[int, Fault]] = []
        """Faults in the order in which they began, without those that had no effect."""
        self.chosen: list[tuple[int, Fault]] = []
        """The faults that a user chose, with the times at which they fired."""
        self.leaders: list[tuple[int, str]] = []
        self._awaited: dict[str, dict[int, list[str]]] = {}
        """Participant -> epoch that it records -> sources whose marker has not arrived yet."""
        self._deferred: dict[tuple[int, int, int], MarkerSeen] = {}
        """Markers not sent yet. They are not drawn if a message from the leader ends their channel's recording."""
        self._applied = 0

    def attach(self, cluster: SimulatedCluster) -> None:
        """Record this cluster, whose run has not begun."""
        self.cluster = cluster
        cluster.truth.history = _StampedHistory(self)

    def note(self, now: int, who: str, what: str, detail: Any = "", mark: bytes = b"") -> None:  # noqa: ANN401 - as its base
        """See `Trace.note`; also keeps what a picture shows."""
        super().note(now, who, what, detail, mark)
        match what:
            case "RecordLocal":
                self._cut(now, who, int(detail))
            case "StartEpoch":
                self.orders.setdefault((int(detail.epoch), who), now)
            case "LocalPersisted":
                self.stored.setdefault((int(detail.epoch), who), now)
            case "Started" | "Crashed" | "Ended":
                self.process_events.setdefault(who, []).append((now, what, str(detail)))
                self._awaited.pop(who, None)
            case "ChosenFault":
                self.chosen.append((now, detail))
            case "BecameLeader":
                self.leaders.append((now, who))
            case _ if who == "fault":
                self._fault(now, detail)
            case _:
                pass
        self._deferred_left(now, who)
        if who in self._awaited:
            self._markers(now, who)
        if self.cluster.oracles.history.applied != self._applied:
            self._epochs(now)

    def moved(self, kind: str, stream: Stream, count: int) -> None:
        """Record that messages were just sent on a stream, or delivered from it."""
        times = self.times.get(stream)
        if times is None:
            times = self.times[stream] = Times()
        if kind == "send":
            times.put += [self.cluster.processes[stream.source].now] * count
        else:
            times.delivered += [self.cluster.processes[stream.target].now] * count

    def _cut(self, now: int, who: str, epoch: int) -> None:
        process = self.cluster.processes[who]
        truth = self.cluster.truth
        session = process.truth.session
        self.cuts.setdefault(epoch, {})[who] = truth.cuts[session, epoch]
        for stream in process.truth.outgoing.values():
            key = (epoch, stream.source_session, stream.target_session)
            self._deferred[key] = MarkerSeen(epoch=epoch, source=who, target=stream.target, put=now)
        self._awaited.setdefault(who, {})[epoch] = list(process.truth.incoming)

    def _deferred_left(self, now: int, who: str) -> None:
        process = self.cluster.processes.get(who) if self._deferred else None
        for key, marker in [item for item in self._deferred.items() if item[1].source == who]:
            if process is None or not process.alive or marker.epoch not in process.machine.open_epochs:
                del self._deferred[key]
            elif (who, marker.target) not in process.machine.deferred_markers:
                marker.put = now
                self.markers[key] = self._deferred.pop(key)

    def _markers(self, now: int, who: str) -> None:
        """Infer which markers have arrived from the channels that the participant is still recording."""
        process = self.cluster.processes[who]
        recording = {int(progress.epoch): progress.open_channels for progress in process.machine.still_recording()}
        open_epochs = {int(epoch) for epoch in process.machine.open_epochs}
        waiting = self._awaited[who]
        for epoch in list(waiting):
            if epoch not in open_epochs:
                del waiting[epoch]  # it was dropped, or it has ended
                continue
            open_channels = recording.get(epoch, ())
            for source in waiting[epoch]:
                stream = process.truth.incoming.get(source)
                if source in open_channels or stream is None:
                    continue
                key = (epoch, stream.source_session, stream.target_session)
                self._deferred.pop(key, None)
                marker = self.markers.get(key)
                if marker is not None and marker.arrived is None:
                    marker.arrived = now
            waiting[epoch] = [source for source in waiting[epoch] if source in open_channels]
            if not waiting[epoch]:
                del waiting[epoch]
        if not waiting:
            del self._awaited[who]

    def _epochs(self, now: int) -> None:
        history = self.cluster.oracles.history
        self._applied = history.applied
        for number, state in history.states.items():
            seen = self.epochs.get(number)
            if seen is None:
                seen = self.epochs[number] = EpochSeen(number=number)
            if state in seen.at:
                continue
            seen.at[state] = now
            if state == "aborted":
                seen.why = self._why(number)

    def _why(self, number: int) -> str:
        for coordinator in self.cluster.log.processes.values():
            record = coordinator.ledger.epochs.get(number)
            if record is not None and record.abort is not None:
                return f"{record.abort.phase}: {record.abort.cause}"
        return ""

    def _fault(self, now: int, fault: Any) -> None:  # noqa: ANN401 - a note's detail
        """Record a fault that is about to start."""
        if not isinstance(fault, Fault):
            return
        if fault.kind == "pause":
            process = self.cluster.processes.get(fault.who)
            if process is None or not process.alive or process.asleep is not None:
                return
        self.faults.append((now, fault))


class _StampedHistory(list[Any]):
    """A ground-truth event list that forwards each entry to a recorder."""

    def __init__(self, recorder: Recorder) -> None:
        super().__init__()
        self._recorder = recorder

    def append(self, entry: Any) -> None:  # noqa: ANN401 - as `GroundTruth.history`
        """Append the entry and pass it to the recorder."""
        super().append(entry)
        kind, _, stream, _, count = entry
        if stream is not None:
            self._recorder.moved(kind, stream, count)
