"""Selects what the diagram of a recorded run shows: the epoch, the time window around its cut, and the messages.

A `Stream` is one channel between two process instances. A `RecordedCut` is the simulator's ground truth about a
participant's cut, including how many messages it had sent and received on each stream.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from protocol.epochs.contents import decode_envelope
from simulations.commands.pictures.diagram import COORDINATORS, Arrow, Mark, Scene, Span
from simulations.commands.pictures.recorder import is_lasting
from simulations.commands.pictures.steps import VERBS, describe_steps, steps_concerned
from simulations.faults.chosen import STEP_POINTS, describe_chosen
from simulations.world.event_queue import MS

if TYPE_CHECKING:
    from simulations.commands.pictures.recorder import EpochSeen, Recorder
    from simulations.options import Fault, Options
    from simulations.oracles.ground_truth import RecordedCut, Stream
    from simulations.run import Outcome

ARROWS_MAX: Final = 400
"""Maximum arrows per diagram. More are unreadable, and each takes 250 bytes."""
BEFORE_END_NS: Final = 200 * MS
"""Time that is shown before a violation that names no epoch."""
_SHOWN_OTHERWISE: Final = ("crash", "crash-at", "crash-coordinator", "crash-leader", "crash-coordinators", "pause")
_LABELS_PER_LINE: Final = 12
_RANKS: Final = {"orphan": 0, "flight": 1, "marker": 2, "order": 3, "message": 4, "other": 4}


class NothingToShow(Exception):
    """The run has no such epoch, or the time window is empty."""


class ShownTurn(NamedTuple):
    """A turn that is marked on its participant's line."""

    participant: str
    at: int
    number: int
    message_type: str
    title: str


class Stretch(NamedTuple):
    """The last turns of a failed run of users' agents, and the lines that list them."""

    turns: list[ShownTurn]
    lines: list[str]


def scene_of(
    recorder: Recorder,
    outcome: Outcome,
    *,
    epoch: int | None = None,
    begin: int | None = None,
    end: int | None = None,
    stretch: Stretch | None = None,
) -> Scene:
    """Choose what to show.

    Args:
        recorder: The recorder of the run.
        outcome: The outcome of the run.
        epoch: The epoch whose cut is shown. None: the epoch of the violation, else the last committed one, preferring
            one with messages in flight, then one with markers.
        begin: Start of the window, ns; None: some time before the cut.
        end: End of the window, ns; None: some time after the cut.
        stretch: Turns to mark and list. Unless `epoch` is given, they determine the window instead of the cut.

    Raises:
        NothingToShow: The run has no such epoch or window.
    """
    return _SceneBuilder(recorder, outcome, epoch, (begin, end), stretch or Stretch([], [])).scene()


class _SceneBuilder:
    def __init__(
        self,
        recorder: Recorder,
        outcome: Outcome,
        epoch: int | None,
        window: tuple[int | None, int | None],
        stretch: Stretch,
    ) -> None:
        begin, end = window
        self.stretch = stretch
        self.recorder = recorder
        self.outcome = outcome
        self.options: Options = recorder.cluster.options
        self.epoch = self._choose(epoch)
        self.cuts: dict[str, RecordedCut] = recorder.cuts.get(self.epoch.number, {}) if self.epoch is not None else {}
        self.flights = {stream: range(*self._between(stream)) for stream in recorder.times}
        self.begin, self.end = self._window()
        if stretch.turns and epoch is None:
            self.begin, self.end = self._window_of_turns()
        if recorder.chosen and epoch is None:
            self.begin = min(self.begin, max(0, recorder.chosen[0][0] - BEFORE_END_NS))
            self.end = max(self.end, self._chosen_end() + BEFORE_END_NS)
            # The margin of the epoch's own window is invisible at this scale, so the cut would lie on the edge.
            self.end += (self.end - self.begin) // 10
        self.steps = steps_concerned(recorder, outcome)
        if self.steps and epoch is None:
            margin = (self.end - min(self.begin, self.steps[0].at)) // 20
            self.begin = min(self.begin, max(0, self.steps[0].at - margin))
            self.end = max(self.end, self.steps[-1].at + margin)
        self.begin = self.begin if begin is None else begin
        self.end = self.end if end is None else end
        if self.begin >= self.end:
            raise NothingToShow(f"the window from {self.begin / 1e6:.3f} to {self.end / 1e6:.3f} ms is empty")

    # --- epoch and time window ----------------------------------------------------------------------------------------

    def _choose(self, wanted: int | None) -> EpochSeen | None:
        epochs = self.recorder.epochs
        if wanted is not None:
            if wanted not in epochs:
                available = f"it has {min(epochs)} to {max(epochs)}" if epochs else "it has none"
                raise NothingToShow(f"there is no epoch {wanted} in this run; {available}")
            return epochs[wanted]
        named = re.search(r"epoch (\d+)", self.outcome.text)
        if named is not None and int(named[1]) in epochs:
            return epochs[int(named[1])]
        committed = [number for number, seen in epochs.items() if seen.state == "committed"]
        if not self.outcome.ok:
            return None  # the violation is not about a cut
        if not committed:
            return epochs[max(epochs)] if epochs else None
        if self.recorder.chosen:
            # The first epoch after the faults shows how the cluster recovered.
            later = [number for number in committed if epochs[number].at["committed"] >= self._chosen_end()]
            return epochs[min(later, default=max(committed))]
        busy = [number for number in committed if self._in_flight(number)]
        # An idle channel carries no marker, so the last epochs of a run often have nothing to show.
        with_markers = {marker.epoch for marker in self.recorder.markers.values()}.intersection(committed)
        return epochs[max(busy or with_markers or committed)]

    def _chosen_end(self) -> int:
        return max((at + fault.for_ns for at, fault in self.recorder.chosen), default=0)

    def _in_flight(self, number: int) -> int:
        cuts = self.recorder.cuts.get(number, {})
        return sum(max(0, sent - received) for sent, received in (_positions(cuts, s) for s in self.recorder.times))

    def _between(self, stream: Stream) -> tuple[int, int]:
        """Numbers of the messages that only one side of the cut has."""
        sent, received = _positions(self.cuts, stream)
        return min(sent, received), max(sent, received)

    def _window(self) -> tuple[int, int]:
        last = max(1, self.outcome.virtual_ns)
        if self.epoch is None:
            return max(0, last - BEFORE_END_NS), last + BEFORE_END_NS // 20
        log = self.epoch.at
        inner = [cut.at for cut in self.cuts.values()]
        inner += [
            marker.arrived
            for marker in self.recorder.markers.values()
            if marker.epoch == self.epoch.number and marker.arrived is not None
        ]
        if not inner:
            inner = list(log.values())
        begin = min(inner)
        end = max(inner)
        reach = max(MS, end - begin)
        if "started" in log:
            begin = max(begin - reach, min(begin, log["started"]))
        for stream, numbers in self.flights.items():
            times = self.recorder.times[stream]
            for number in numbers:
                begin = max(begin - 2 * reach, min(begin, times.put[number]))
                if number < len(times.delivered):
                    end = min(end + 2 * reach, max(end, times.delivered[number]))
        for at in log.values():
            if at <= end + 2 * reach:
                end = max(end, at)
        margin = max(MS // 2, (end - begin) // 6)
        return max(0, begin - margin), end + margin

    def _window_of_turns(self) -> tuple[int, int]:
        """The turns, with the cut and the preceding fault if those are near enough not to squeeze them together."""
        begin = min(turn.at for turn in self.stretch.turns)
        end = max(turn.at for turn in self.stretch.turns)
        reach = max(2 * (end - begin), 2 * (self.options.latency_ns + self.options.jitter_ns), MS)
        others = [at for at, _ in self.recorder.faults] + [cut.at for cut in self.cuts.values()]
        others += [
            at for events in self.recorder.process_events.values() for at, what, _ in events if what == "Crashed"
        ]
        near = [begin, end, *(at for at in others if begin - reach <= at <= end + reach)]
        margin = max(max(near) - min(near), reach // 2) // 8
        return max(0, min(near) - margin), max(near) + margin

    # --- the scene ----------------------------------------------------------------------------------------------------

    def scene(self) -> Scene:
        arrows = self._messages() + self._markers() + self._orders()
        middle = [cut.at for cut in self.cuts.values()] or [(self.begin + self.end) // 2]
        centre = sum(middle) // len(middle)
        arrows.sort(key=lambda arrow: (_RANKS[arrow.role], abs(arrow.put - centre)))
        left_out = arrows[ARROWS_MAX:]
        notes = describe_steps(self.steps, self.recorder.cluster.probes.steps_hit)
        if left_out:
            notes.append(
                f"{len(left_out)} of {len(arrows)} arrows in this window are left out, "
                "those farthest from the cut first; "
                "--from and --to choose a smaller window."
            )
        arrows = arrows[:ARROWS_MAX]
        arrows.sort(key=lambda arrow: (arrow.put, arrow.source, arrow.target, arrow.title))
        number = "its end" if self.epoch is None else f"epoch {self.epoch.number}, {self.epoch.state}"
        return Scene(
            title=f"Seed {self.options.seed}: {number}",
            caption=self._caption(),
            begin=self.begin,
            end=self.end,
            participants=list(self.recorder.cluster.participants),
            arrows=arrows,
            marks=self._cut_marks()
            + self._process_marks()
            + self._log_marks()
            + self._step_marks()
            + self._turn_marks(),
            spans=self._alive() + self._fault_spans(),
            broken_at=None if self.outcome.ok else self.outcome.virtual_ns,
            notes=notes,
            listing=self.stretch.lines,
        )

    def _caption(self) -> list[str]:
        lines = []
        if not self.outcome.ok:
            lines.append(_short(f"{self.outcome.kind}: {self.outcome.text}"))
        lines += [f"Fault `{describe_chosen(fault)}` fired at {_ms(at)}." for at, fault in self.recorder.chosen]
        if self.stretch.turns and self.cuts and min(cut.at for cut in self.cuts.values()) > self.end:
            lines.append(f"The cut comes later, at {_ms(min(cut.at for cut in self.cuts.values()))}.")
        elif self.cuts:
            flights = orphans = 0
            for stream in self.flights:
                sent, received = _positions(self.cuts, stream)
                flights += max(0, sent - received)
                orphans += max(0, received - sent)
            lines.append(
                f"{len(self.cuts)} participants recorded themselves, each at a moment of its own (dots): "
                "the line through them is the cut. A marker follows on each channel,"
            )
            many = "1 message crosses" if flights == 1 else f"{flights or 'No'} messages cross"
            lines.append(
                f"so that its receiver knows what was sent before. {many} the cut from left to right: "
                "sent before, delivered after, thus recorded with it."
            )
            lines.append(
                "No message crosses it from right to left: what the cut holds as received, it also holds as sent."
                if not orphans
                else f"{orphans} cross it from right to left: received before the cut, sent after it. "
                "This cut is inconsistent."
            )
        if self.epoch is not None and self.epoch.why:
            lines.append(_short(f"Aborted: {self.epoch.why}"))
        return lines

    # --- arrows -------------------------------------------------------------------------------------------------------

    def _messages(self) -> list[Arrow]:
        arrows: list[Arrow] = []
        for stream, times in self.recorder.times.items():
            sent, received = _positions(self.cuts, stream)
            for number, put in enumerate(times.put):
                arrived = times.delivered[number] if number < len(times.delivered) else None
                role = "message"
                if received <= number < sent:
                    role = "flight"
                elif sent <= number < received:
                    role = "orphan"
                # A message that never arrives is drawn to a point behind the cut.
                if not self._visible(put, self.end if arrived is None and role == "flight" else arrived):
                    continue
                arrows.append(
                    Arrow(
                        source=stream.source,
                        target=stream.target,
                        put=put,
                        arrived=arrived,
                        role=role,
                        title=_message_title(stream, number, put, arrived, role),
                    )
                )
        return arrows

    def _markers(self) -> list[Arrow]:
        chosen = self.epoch.number if self.epoch is not None else 0
        return [
            Arrow(
                source=marker.source,
                target=marker.target,
                put=marker.put,
                arrived=marker.arrived,
                role="marker" if marker.epoch == chosen else "other",
                title=f"marker of epoch {marker.epoch} on {marker.source} → {marker.target}\n"
                + _times(marker.put, marker.arrived, "the epoch had ended"),
            )
            for marker in self.recorder.markers.values()
            if self._visible(marker.put, marker.arrived)
        ]

    def _orders(self) -> list[Arrow]:
        if self.epoch is None:
            return []
        started = self.epoch.at.get("started")
        return [
            Arrow(
                source=COORDINATORS,
                target=who,
                put=started,
                arrived=at,
                role="order",
                title=f"command to start epoch {number}, at {who} {_ms(at)}",
            )
            for (number, who), at in self.recorder.orders.items()
            if number == self.epoch.number and started is not None and self._visible(started, at)
        ]

    def _visible(self, put: int, arrived: int | None) -> bool:
        return put <= self.end and (put if arrived is None else arrived) >= self.begin

    # --- instants -----------------------------------------------------------------------------------------------------

    def _cut_marks(self) -> list[Mark]:
        chosen = self.epoch.number if self.epoch is not None else 0
        marks: list[Mark] = []
        for number, cuts in self.recorder.cuts.items():
            for who, cut in cuts.items():
                if number != chosen and not self.begin <= cut.at <= self.end:
                    continue
                marker_sources = sorted(
                    marker.source
                    for marker in self.recorder.markers.values()
                    if (marker.epoch, marker.target, marker.arrived) == (number, who, cut.at)
                )
                cause = f"on the marker of {marker_sources[0]}" if marker_sources else "on the coordinator's command"
                mailboxes = sum(len(mailbox) for mailbox in cut.mailboxes.values())
                title = (
                    f"{who} records itself for epoch {number}, {cause}\n{_ms(cut.at)}, session {cut.session}, "
                    f"{len(cut.states)} agents, {mailboxes} messages in mailboxes"
                )
                marks.append(Mark(who=who, at=cut.at, kind="cut" if number == chosen else "othercut", title=title))
        for (number, who), at in self.recorder.stored.items():
            if number == chosen and self.begin <= at <= self.end:
                title = f"the local snapshot of {who} for epoch {number} is durable\n{_ms(at)}"
                marks.append(Mark(who=who, at=at, kind="stored", title=title))
        return marks

    def _process_marks(self) -> list[Mark]:
        marks: list[Mark] = []
        participants = self.recorder.cluster.participants
        for who, events in self.recorder.process_events.items():
            for at, event, detail in events:
                if not self.begin <= at <= self.end:
                    continue
                lane = who if who in participants else COORDINATORS
                if event == "Started" and lane == COORDINATORS:
                    continue
                kind = "crash" if event == "Crashed" else "tick"
                title = f"{who} {event.lower()}: {detail}\n{_ms(at)}"
                marks.append(Mark(who=lane, at=at, kind=kind, title=title, label=f"{who} {event.lower()}"))
        return marks

    def _step_marks(self) -> list[Mark]:
        marks = []
        for step in self.steps:
            label = f"{step.agent}: {step.name}"
            title = f"{label} {VERBS[step.point]}\n{_ms(step.at)}"
            if self.begin <= step.at <= self.end:
                shown = label if step.point == STEP_POINTS[0] else ""
                marks.append(Mark(who=step.participant, at=step.at, kind="step", title=title, label=shown))
        return marks

    def _turn_marks(self) -> list[Mark]:
        """Mark each turn. Turns of one type that are close together share a label, since a line has room for four."""
        groups: list[list[ShownTurn]] = []
        latest: dict[tuple[str, str], list[ShownTurn]] = {}
        for turn in (turn for turn in self.stretch.turns if self.begin <= turn.at <= self.end):
            group = latest.get((turn.participant, turn.message_type))
            if group is None or abs(turn.at - group[0].at) > (self.end - self.begin) // _LABELS_PER_LINE:
                group = latest[turn.participant, turn.message_type] = []
                groups.append(group)
            group.append(turn)
        return [
            Mark(
                who=turn.participant,
                at=turn.at,
                kind="turn",
                title=f"{turn.title}\n{_ms(turn.at)}",
                label=_label_of(group) if turn is group[0] else "",
            )
            for group in groups
            for turn in group
        ]

    def _log_marks(self) -> list[Mark]:
        marks: list[Mark] = []
        chosen = self.epoch.number if self.epoch is not None else 0
        for number, seen in self.recorder.epochs.items():
            for state, at in seen.at.items():
                if number != chosen and not self.begin <= at <= self.end:
                    continue
                label = state if number == chosen else f"epoch {number} {state}"
                title = f"epoch {number} {state}\n{_ms(at)}" + (f"\n{seen.why}" if state == "aborted" else "")
                marks.append(Mark(who=COORDINATORS, at=at, kind=state, title=title, label=label))
        marks += [
            Mark(who=COORDINATORS, at=at, kind="leader", title=f"{who} leads\n{_ms(at)}", label=f"{who} leads")
            for at, who in self.recorder.leaders
            if self.begin <= at <= self.end
        ]
        return marks

    # --- time spans ---------------------------------------------------------------------------------------------------

    def _alive(self) -> list[Span]:
        spans: list[Span] = []
        for who in self.recorder.cluster.participants:
            since: int | None = None
            for at, event, _ in self.recorder.process_events.get(who, []):
                if event == "Started":
                    since = at
                elif since is not None:
                    spans.append(Span(who=who, begin=since, end=at, kind="alive", title=""))
                    since = None
            if since is not None:
                spans.append(Span(who=who, begin=since, end=max(self.end, since), kind="alive", title=""))
        return [span for span in spans if span.begin <= self.end and span.end >= self.begin]

    def _fault_spans(self) -> list[Span]:
        spans: list[Span] = []
        for at, fault in self.recorder.faults:
            lasts = is_lasting(fault)
            # No fault outlasts the run's fault phase.
            ends_at = min(at + fault.for_ns, max(at, self.options.faults_ns, self._chosen_end())) if lasts else at
            if at > self.end or ends_at < self.begin:
                continue
            title = f"{_fault_label(fault)}\n{_ms(at)}" + (f" to {_ms(ends_at)}" if lasts else "")
            if fault.kind == "pause":
                ends = [
                    moment for moment, event, _ in self.recorder.process_events.get(fault.who, []) if event != "Started"
                ]
                ends_at = min([ends_at, *(moment for moment in ends if moment >= at)])
                spans.append(Span(who=fault.who, begin=at, end=ends_at, kind="pause", title=title))
                continue
            if fault.kind in {"partition", "block"}:
                affected = [fault.who] if fault.kind == "partition" else [fault.who, fault.other]
                spans += [Span(who=who, begin=at, end=ends_at, kind="partition", title=title) for who in affected]
            if fault.kind not in _SHOWN_OTHERWISE:
                spans.append(Span(who="", begin=at, end=ends_at, kind="fault", title=title, label=_fault_label(fault)))
        return spans


def _positions(cuts: dict[str, RecordedCut], stream: Stream) -> tuple[int, int]:
    """Return the stream's sent and received counts at the cut, or (0, 0) if it is not a channel of the cut."""
    source = cuts.get(stream.source)
    target = cuts.get(stream.target)
    if source is None or target is None:
        return 0, 0
    if (source.session, target.session) != (stream.source_session, stream.target_session):
        return 0, 0
    return source.sent.get(stream, 0), target.received.get(stream, 0)


def _message_title(stream: Stream, number: int, put: int, arrived: int | None, role: str) -> str:
    envelope = decode_envelope(stream.sent[number], "a message of the run")
    heading = {"flight": "in flight at the cut\n", "orphan": "orphan: received before the cut, sent after it\n"}.get(
        role, ""
    )
    return (
        f"{heading}message {envelope.id.hex()}, number {number + 1} on {stream.source} → {stream.target} (sessions "
        f"{stream.source_session}, {stream.target_session})\n{envelope.source} → {envelope.target}: {envelope.type}\n"
        + _times(put, arrived)
    )


def _times(put: int, arrived: int | None, otherwise: str = "the run had") -> str:
    if arrived is None:
        return f"put {_ms(put)}, not taken: a session had ended, or {otherwise}"
    return f"put {_ms(put)}, arrived {_ms(arrived)}, {(arrived - put) / 1e6:.3f} ms on the way"


def _fault_label(fault: Fault) -> str:
    ends = " → ".join(name for name in (fault.who, fault.other) if name)
    return " ".join(word for word in (fault.kind, ends, fault.point) if word)


def _label_of(turns: list[ShownTurn]) -> str:
    return f"{', '.join(str(turn.number) for turn in turns)} {turns[0].message_type}"


def _ms(at: int) -> str:
    return f"{at / 1e6:,.3f} ms"


def _short(line: str) -> str:
    return line if len(line) <= 170 else line[:169] + "…"
