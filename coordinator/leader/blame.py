"""Explains to operators what an epoch is waiting for, or why it was aborted.

A missed deadline is blamed on the unreported participant in the earliest phase, because one that has not recorded its
state sends no markers and so blocks all the others. Ties are broken by name. If the participant is waiting for
markers, its channels are listed too, since their senders may be the cause.

Phases by participant: ``record`` (cut not taken), ``channels`` (markers missing), ``encode``, ``upload``, ``report``;
by the leader: ``assemble``, ``seal``, ``manifest``, ``commit``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from coordinator.leader.progress import FIRST_PHASE, PARTICIPANT_PHASES, SLOW_CHANNEL_NS, ParticipantProgress
from coordinator.ledger.commands import OPEN_CHANNELS_MAX, WAITING_NOTES_MAX, WaitingNote
from coordinator.ledger.records import ABORTED, COMMITTED, SEALED, STARTED

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from coordinator.leader.progress import EpochNotes
    from coordinator.ledger import EpochRecord
    from protocol.ids import Instant

TROUBLES_SHOWN: Final = 3
_WAITS_FOR = {
    "record": "to record its state",
    "channels": "for markers on its channels",
    "encode": "to encode its state",
    "upload": "to write its state to the store",
    "report": "to report",
    "assemble": "for the cut to be read and checked",
    "seal": "for the seal to enter the ledger",
    "manifest": "for the manifest to be stored",
    "commit": "for the commit to enter the ledger",
}


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """Who is to blame for a missed deadline."""

    participant: str
    """Participant to blame; "" if it is the leader's own phase."""
    phase: str
    cause: str
    waiting: tuple[WaitingNote, ...]
    waiting_count: int


def missing(record: EpochRecord) -> list[str]:
    """Members that have not reported, by id."""
    return [name for name, member in sorted(record.members.items()) if not member.snapshot]


def explain_deadline(
    record: EpochRecord,
    notes: EpochNotes,
    *,
    heard_at: Callable[[int], Instant | None],
    now: Instant,
    troubles: Sequence[str] = (),
) -> Verdict:
    """Why an epoch missed its deadline.

    Args:
        record: A started epoch.
        notes: This leader's in-memory progress of the epoch.
        heard_at: Returns when a session's last message arrived.
        now: The deadline, or a little later.
        troubles: The problems that members have had meanwhile. The record keeps the first after it has passed.
    """
    names = missing(record)
    if not names:
        phase = "seal" if notes.assembled is not None else "assemble"
        return Verdict(
            participant="",
            phase=phase,
            cause=notes.last_error or f"all {record.members_count} reports were in, but the cut was not sealed in time",
            waiting=(),
            waiting_count=0,
        )
    ranked = sorted(names, key=lambda name: (_rank(notes.progress.get(name)), name))
    culprit = ranked[0]
    progress = notes.progress.get(culprit)
    phase = progress.phase if progress is not None else FIRST_PHASE
    heard = heard_at(record.members[culprit].session)
    # The problem comes first, because the ledger truncates a cause and the rest is in `waiting` too.
    parts = [*troubles[:1], _what_is_missing(culprit, progress, notes.awaited(culprit))]
    if heard is not None:
        parts.append(f"last heard {_seconds(now - heard)} ago")
    parts.append(f"{len(names)} of {record.members_count} members had not reported")
    return Verdict(
        participant=culprit,
        phase=phase,
        cause="; ".join(parts),
        waiting=waiting_notes(ranked, notes, now),
        waiting_count=len(names),
    )


def waiting_notes(names: list[str], notes: EpochNotes, now: Instant) -> tuple[WaitingNote, ...]:
    """Describe the progress of these participants, in order, truncated to fit a ledger entry."""
    waiting: list[WaitingNote] = []
    for name in names[:WAITING_NOTES_MAX]:
        progress = notes.progress.get(name)
        channels = notes.awaited(name)
        waiting.append(
            WaitingNote(
                participant=name,
                phase=progress.phase if progress is not None else FIRST_PHASE,
                waited_ns=max(0, now - (progress.reported_at if progress is not None else notes.since)),
                open_channels=channels[:OPEN_CHANNELS_MAX],
                open_count=len(channels),
            )
        )
    return tuple(waiting)


def why(
    record: EpochRecord, notes: EpochNotes | None = None, now: Instant | None = None, troubles: Sequence[str] = ()
) -> dict[str, Any]:
    """Build the output of ``cleancut epoch why``.

    Args:
        record: The epoch's ledger record.
        notes: In-memory progress, which only the leader has, and only for an open epoch.
        now: The current instant. Required with `notes`.
        troubles: The problems that its members have had while it was open.

    Returns:
        ``{epoch, state, sentences, phases}``: phases are ``{participant, phase, ms}`` in order of time taken, longest
        first, ``channel`` beside those that wait for one; participant "" is the leader.
    """
    sentences = [_opening(record)]
    if record.state == ABORTED and record.abort is not None:
        sentences += _aborted(record)
    elif record.state == STARTED:
        sentences += _in_progress(record, notes, now)
        sentences += [f"Since it began: {trouble}." for trouble in troubles[:TROUBLES_SHOWN]]
    elif record.state == COMMITTED:
        sentences += [f"While it was open: {trouble}." for trouble in troubles]
    elif record.state == SEALED:
        sentences.append("It is sealed: its manifest is being stored, then it is committed.")
        if notes is not None and notes.last_error:
            sentences.append(
                "If its manifest cannot be rebuilt and is not in the store, it is abandoned after a few seconds. "
                f"To abandon it now, run `cleancut epoch abort {record.epoch}`."
            )
    if notes is not None and notes.last_error:
        sentences.append(f"Last error: {notes.last_error}.")
    sentences += _slowest_channel(record)
    sentences += _slowest(record)
    if len(record.terms) > 1:
        listed = ", ".join(str(term) for term in record.terms)
        sentences.append(f"Leadership changed while it was open: terms {listed}.")
    return {
        "epoch": record.epoch,  # its number
        "state": record.state,  # started, sealed, committed or aborted
        "sentences": sentences,  # the explanation
        # participant, phase, took_ms (older name: ms) and maybe channel, the longest first; "" is the leader
        "phases": _phase_rows(record, notes, now),
    }


# --- sentences ------------------------------------------------------------------------------------------------------


def _opening(record: EpochRecord) -> str:
    members = "1 process" if record.members_count == 1 else f"{record.members_count} members"
    reason = f" ({record.reason})" if record.reason else ""
    if record.state == COMMITTED:
        return f"Epoch {record.epoch}{reason} committed after {_seconds(record.duration_ns)} with {members}."
    if record.state == ABORTED:
        return f"Epoch {record.epoch}{reason} was aborted after {_seconds(record.duration_ns)}; it had {members}."
    return f"Epoch {record.epoch}{reason} is open: {record.reported_count} of {members} have reported."


def _aborted(record: EpochRecord) -> list[str]:
    abort = record.abort
    assert abort is not None
    first = abort.waiting[0] if abort.waiting else None
    if abort.phase == "lost":
        where = f" in phase {first.phase}" if first is not None and first.participant == abort.participant else ""
        sentences = [f"{abort.participant} was lost{where}: {abort.cause}."]
    elif abort.phase == "operator":
        sentences = [f"It was aborted by hand: {abort.cause}."]
    else:
        who = f" of {abort.participant}" if abort.participant else " of the leader"
        sentences = [f"It ended in phase {abort.phase}{who}: {abort.cause}."]
    sentences += [
        f"{note.participant} had been waiting {_WAITS_FOR.get(note.phase, f'in {note.phase}')} "
        f"for {_seconds(note.waited_ns)}{_channels(note.open_channels, note.open_count, note.participant)}."
        for note in abort.waiting
    ]
    more = abort.waiting_count - len(abort.waiting)
    if more > 0:
        sentences.append(f"{more} more had not reported either.")
    return sentences


def _in_progress(record: EpochRecord, notes: EpochNotes | None, now: Instant | None) -> list[str]:
    names = missing(record)
    if not names:
        return [f"All reports are in; it waits {_WAITS_FOR['assemble']}."]
    if notes is None or now is None:
        shown = ", ".join(names[:WAITING_NOTES_MAX])
        return [f"Not reported yet: {shown}{' and more' if len(names) > WAITING_NOTES_MAX else ''}."]
    ranked = sorted(names, key=lambda name: (_rank(notes.progress.get(name)), name))
    return [
        f"{note.participant} has been waiting {_WAITS_FOR[note.phase]} for {_seconds(note.waited_ns)}"
        f"{_channels(note.open_channels, note.open_count, note.participant)}."
        for note in waiting_notes(ranked, notes, now)
    ]


def _slowest_channel(record: EpochRecord) -> list[str]:
    """Name the channel for whose marker a member waited longest, if any wait was slow."""
    waits = [(member.timings.get("channels", 0), name) for name, member in record.members.items()]
    waited_ns, target = max(waits, default=(0, ""))
    if waited_ns < SLOW_CHANNEL_NS:
        return []
    sources = record.members[target].slow_sources
    if isinstance(sources, tuple):
        channels = " or ".join(f"{source}->{target}" for source in sources)
    elif len(record.terms) > 1:
        # Only the old leader knew the source. A leader also ends idle channels, so those wait for the election.
        channels = f"one to {target} during a change of leader"
    else:
        channels = f"one to {target}"
    return [f"Slowest channel: {channels}, which stayed open for {_milliseconds(waited_ns)}."]


def _slowest(record: EpochRecord) -> list[str]:
    """The slowest participant of each phase, for those that reported."""
    slowest: dict[str, tuple[int, str]] = {}
    for name, member in sorted(record.members.items()):
        for phase, ns in sorted(phase_steps(member.timings).items()):
            if ns > slowest.get(phase, (-1, ""))[0]:
                slowest[phase] = (ns, name)
    sentences = [
        f"Slowest in phase {phase}: {slowest[phase][1]} with {_milliseconds(slowest[phase][0])}."
        for phase in sorted(slowest, key=_order)
    ]
    last = max(
        ((member.waited_ns, name) for name, member in sorted(record.members.items()) if member.snapshot),
        default=None,
    )
    if last is not None:
        sentences.append(f"The last report came from {last[1]} after {_milliseconds(last[0])}.")
    if record.phases:
        own = ", ".join(f"{phase} {_milliseconds(record.phases[phase])}" for phase in sorted(record.phases, key=_order))
        sentences.append(f"The leader's own part: {own}.")
    return sentences


def _phase_rows(record: EpochRecord, notes: EpochNotes | None, now: Instant | None) -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = []
    for name, member in sorted(record.members.items()):
        for phase, ns in sorted(phase_steps(member.timings).items()):
            rows.append({"participant": name, "phase": phase, "ms": _ms(ns)})
            if phase == "channels" and isinstance(member.slow_sources, tuple) and len(member.slow_sources) == 1:
                rows[-1]["channel"] = f"{member.slow_sources[0]}->{name}"
    rows += [{"participant": "", "phase": phase, "ms": _ms(ns)} for phase, ns in sorted(record.phases.items())]
    waiting = record.abort.waiting if record.abort is not None else ()
    if notes is not None and now is not None and record.state == STARTED:
        waiting = waiting_notes(missing(record), notes, now)
    for note in waiting:
        row = {"participant": note.participant, "phase": note.phase, "ms": _ms(note.waited_ns)}
        rows.append(row)
        rows += [{**row, "channel": f"{source}->{note.participant}"} for source in note.open_channels]
    rows = [{**row, "took_ms": row["ms"]} for row in rows]
    return sorted(rows, key=lambda row: (-row["ms"], row["participant"], row["phase"], row.get("channel", "")))


def phase_steps(timings: dict[str, int]) -> dict[str, int]:
    """Durations of the phases from a report's timings.

    Args:
        timings: ``record`` is a duration. The others are the times, since the cut, at which each phase ended.

    Returns:
        Nanoseconds by phase, in the order in which they ended.
    """
    steps = {"record": timings["record"]} if "record" in timings else {}
    previous = 0
    for phase, ns in sorted(timings.items(), key=lambda item: (item[1], _order(item[0]))):
        if phase == "record":
            continue
        steps[phase] = max(0, ns - previous)
        previous = max(previous, ns)
    return steps


def _what_is_missing(name: str, progress: ParticipantProgress | None, awaited: tuple[str, ...]) -> str:
    if progress is None:
        return f"{name} never said that it recorded its state"
    open_channels = _channels(awaited[:OPEN_CHANNELS_MAX], len(awaited), name)
    return f"{name} was still waiting {_WAITS_FOR[progress.phase]}{open_channels}"


def _channels(sources: tuple[str, ...], count: int, target: str) -> str:
    if not sources:
        return ""
    listed = ", ".join(f"{source}->{target}" for source in sources)
    more = count - len(sources)
    return f" ({listed}{f' and {more} more' if more > 0 else ''})"


def _rank(progress: ParticipantProgress | None) -> int:
    return PARTICIPANT_PHASES.index(progress.phase) if progress is not None else 0


def _order(phase: str) -> tuple[int, str]:
    """Phases in the order in which they happen; unknown ones last."""
    known = list(_WAITS_FOR)
    known.insert(5, "collect")
    return (known.index(phase) if phase in known else len(known), phase)


def _ms(ns: int) -> float:
    return round(ns / 1e6, 3)


def _milliseconds(ns: int) -> str:
    return f"{ns / 1e6:.1f} ms"


def _seconds(ns: int) -> str:
    return f"{ns / 1e9:.2f} s"
