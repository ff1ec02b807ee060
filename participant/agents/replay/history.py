"""The trail of a turn: the calls that it made, and what it saw in which order (P11). Pure.

A handler is plain asyncio. Which way it takes depends on the ends of its steps, questions and calls, on its own timers,
and on their order. A run that follows the trail of an earlier one therefore takes the same way.

Rules:
    * Results are not in the trail. The journal and the effect ledger have them. Errors that they do not keep are here, and
      the answers to reads, which would be others after a rollback.
    * The trail is written in *pages*, each with what is new. The journal gets a page at each cut and when a run ends.
    * The effect ledger gets a page before anything more happens outside, but only if the turn has seen something that
      could have come otherwise. So a handler that goes straight writes none.
    * A run that cannot come to a sight passes over it. The trail then is what this run saw.
    * For the history, it also has the *mishaps*: steps, questions and calls that have raised, or whose wait was
      cancelled. The journal has no end of these. No run goes by them.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final
from zlib import crc32

import msgspec

from participant.effects.entries import SUSPENDED_CLAIM, Kind, State
from protocol.epochs.course import IN_DOUBT
from protocol.epochs.journal import TRAIL, FinishedStep, Position
from protocol.history.records import Step, followed

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from participant.effects.entries import Entry
    from protocol.envelope import Envelope

PAUSE: Final = "pause"
"""The kind of a handler's ``asyncio.sleep``."""
LIMIT: Final = "limit"
"""The kind of a handler's time limit: ``asyncio.timeout``, ``wait_for``, ``wait`` or ``as_completed``."""
_ATTEMPTS_WRITTEN_MAX: Final = 20
"""A step that is tried for hours must not fill the effect ledger with pages."""


def past_after(past: int, message: Envelope) -> int:
    """An agent's *past* is a digest of the messages whose turns have used its state, in order. It is saved with the state.

    It tells whether a turn starts from the same state as when it ran before. After a rollback, messages may come in
    another order. A turn then has every right to take another way.
    """
    return crc32(message.body, crc32(message.id, past))


class Traits(msgspec.Struct, array_like=True, frozen=True, gc=False, omit_defaults=True):
    """What tells a step or question from others of its name and intent, and in which run it was made."""

    holds: bytes
    """Digest of what its function holds, as a closure or a `functools.partial` does."""
    owner: str
    """See `participant.agents.steps.owners`."""
    lane: str
    repeatable: bool
    failures: int
    """Attempts of the turn that had failed before."""
    past: int
    """See `past_after`."""
    heard: int
    """Digest of the turn's message, and of the answers to calls that it had got by then."""
    harmless: bool = False
    """It may be done again under any token: it is repeatable, or idempotent without asking for one."""
    objects: bytes = b""
    """See `participant.agents.steps.objects`."""
    named: str = ""
    """Of a step with ``name=``: the name of its function, a space, and that function's owner."""
    slot: int | None = None
    """The ordinal of the first call whose place it has taken over (`participant.agents.steps.inputs`)."""
    code: int = 0
    """The code version that first made this call (`participant.agents.persistence.code_digest`); 0: it was not recorded."""
    recovers: bool = False
    """After an interruption its turn repeats it or asks its resolver, without a person."""
    equal_by: bytes = b""
    """Digest of what was declared to identify it after an undo: ``intent=``, or a tool call without its id."""
    disputed: bool = False
    """It has ended, and a call with another input waits for an operator's decision about that result."""


class Made(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A step or question that a run has come to."""

    position: Position
    intent: bytes
    traits: Traits


class Sight(msgspec.Struct, array_like=True, frozen=True, gc=False, omit_defaults=True):
    """An end that the handler got, or one of its timers that fired."""

    of: Position
    """Of a timer: its kind, its lane, and its number there."""
    begun: int
    """Calls that the turn had made by then."""
    raced: bool = False
    """It could have come otherwise."""
    joins: bool = False
    """It came together with the one before: the handler did not run in between."""
    error: bytes = b""
    """See `participant.agents.steps.errors`."""
    seconds: float = 0.0
    """For which a timer was set."""


class Page(msgspec.Struct, array_like=True, frozen=True):
    """What is new in a trail. Append-only: old readers skip the rest."""

    number: int
    """Pages that the effect ledger has got before."""
    failures: int
    past: int
    """Of the run that wrote it."""
    first: int
    """So many sights stay, and this page's follow."""
    sights: list[Sight]
    calls: list[Made]
    times: list[tuple[Position, int]]
    reads: list[tuple[bytes, bytes]] = []
    mishaps: list[tuple[Position, Step]] = []


class _Written:
    """How much of a trail one place has."""

    __slots__ = ("calls", "mishaps", "reads", "sights", "stale", "times")

    def __init__(self) -> None:
        self.sights = self.calls = self.times = self.reads = 0
        self.stale = False
        self.mishaps: dict[Position, Step] = {}
        """Those that it lacks."""


encode: Final = msgspec.msgpack.Encoder().encode
decode_page: Final = msgspec.msgpack.Decoder(Page).decode
decode_traits: Final = msgspec.msgpack.Decoder(Traits).decode


def owner_in(traits: bytes) -> str:
    """The owner in the traits of an entry of the effect ledger; "": it has none."""
    return decode_traits(traits).owner if traits else ""


def objects_in(traits: bytes) -> bytes:
    """The same for its objects."""
    return decode_traits(traits).objects if traits else b""


def rests(entry: Entry) -> bool:
    """Whether an entry has no end and needs none: its turn sleeps, was drained or is over, and it may run again."""
    if entry.state is not State.CLAIMED or entry.closed_after < 0 or entry.key:
        return False
    if entry.kind is Kind.QUESTION or entry.claim_id.startswith(SUSPENDED_CLAIM):
        return True
    return bool(entry.traits) and decode_traits(entry.traits).harmless


class Trail:
    """The trail of one message, as one run follows and extends it.

    Args:
        in_journal: Pages in the turn's journal, in order.
        in_ledger: Pages in the effect ledger.
        failures: Attempts that have failed, as far as the message tells.
        past: The agent's, now.
    """

    def __init__(self, in_journal: list[Page], in_ledger: list[Page], failures: int, past: int) -> None:
        self._past = past
        self.turn_id, self.name = b"", ""
        """Its turn, and the name of its pages."""
        self.sights: list[Sight] = []
        self.at = 0
        """So many of the sights has this run seen."""
        self.ahead: dict[Position, int] = {}
        """What the others are of, and how many of each."""
        self.calls: list[Made] = []
        """Of two at one position, the later one counts."""
        self.errors: dict[Position, bytes] = {}
        """That earlier runs have seen."""
        self.failures = failures
        self.pages = 0
        self.due = False
        """The effect ledger must get a page before anything more happens outside."""
        self._times: dict[Position, int] = {}
        self._timed: list[tuple[Position, int]] = []
        self.reads: dict[bytes, bytes] = {}
        """Encoded answers, by the id and the content of their requests."""
        self.mishaps: dict[Position, Step] = {}
        self._journal, self._ledger = _Written(), _Written()
        self._journal_pages = 0
        self._whole: list[Sight] | None = None
        """The sights before any was passed over."""
        if in_journal or in_ledger:
            self._read(in_journal, sorted(in_ledger, key=lambda page: page.number))

    def _read(self, in_journal: list[Page], in_ledger: list[Page]) -> None:
        known = in_journal[-1].number if in_journal else 0
        newer = bool(in_ledger) and in_ledger[-1].number >= known
        calls: dict[Position, Made] = {}
        for page in (*in_journal, *in_ledger) if newer else (*in_ledger, *in_journal):
            self.sights[page.first :] = page.sights
            calls.update((made.position, made) for made in page.calls)
            self._times.update(page.times)
            self.reads.update(page.reads)
            self.mishaps.update(page.mishaps)
            self.failures = max(self.failures, page.failures)
        self.pages = in_ledger[-1].number + 1 if newer else known
        self.calls, self._timed = list(calls.values()), list(self._times.items())
        self._journal.mishaps, self._ledger.mishaps = {**self.mishaps}, {**self.mishaps}
        self.ahead = dict(Counter(sight.of for sight in self.sights))
        self.errors = {sight.of: sight.error for sight in self.sights if sight.error}
        # The journal may know more than the ledger, or the agent may have come to another ledger.
        # The error of a step in doubt must outlast a crash, since people decide by it.
        courses = filter(None, (each.course for each in self.mishaps.values()))
        doubts = any(each.how == IN_DOUBT and each.runs <= _ATTEMPTS_WRITTEN_MAX for each in courses)
        self.due = not newer and bool(
            self.pages or self._times or self.reads or doubts or any(sight.raced for sight in self.sights)
        )

    # --- following it -------------------------------------------------------------------------------------------------

    def batch(self) -> list[Sight]:
        """The sights that come next, together; none: this run has come to the end of the trail."""
        end = self.at + 1
        while end < len(self.sights) and self.sights[end].joins:
            end += 1
        return self.sights[self.at : end]

    def follow(self, sight: Sight) -> None:
        """The run has seen the next sight again."""
        self._leave(sight)
        self.at += 1

    def pass_over(self, missing: Iterable[Sight]) -> None:
        """The run does not come to these sights of the next batch."""
        self._whole = self._whole or list(self.sights)
        gone, batch = {id(sight) for sight in missing}, self.batch()
        for sight in batch:
            if id(sight) in gone:
                self._leave(sight)
        self.sights[self.at : self.at + len(batch)] = _without(batch, lambda sight: id(sight) in gone)
        self._changed(self.at)

    def add(self, sight: Sight) -> None:
        """The run has seen something new."""
        if self.at < len(self.sights):
            self._changed(self.at)
        self.sights.insert(self.at, sight)
        self.at += 1
        self.due = self.due or sight.raced

    def time(self, of: Position, first: int) -> int:
        """The time that was noted here before. If there is none, `first` is noted."""
        if of not in self._times:
            self._times[of] = first
            self._timed.append((of, first))
            self.due = True
        return self._times[of]

    def has_read(self, request: bytes, answer: bytes) -> None:
        """Note the answer to a read."""
        if request not in self.reads:
            self.reads[request] = answer
            self.due = True

    def mishap(self, of: Position, step: Step) -> None:
        """Note what has become of a step, question or call."""
        step = followed(self.mishaps.get(of), step)
        self.mishaps[of] = self._journal.mishaps[of] = self._ledger.mishaps[of] = step
        self._journal.stale = True
        self.due = self.due or step.course is None or step.course.runs <= _ATTEMPTS_WRITTEN_MAX

    def has_slept(self) -> bool:
        """Whether a run has begun a ``ctx.sleep``."""
        return any(of[0] == "sleep" for of in self._times)

    def failed(self, forget: Callable[[Sight], bool]) -> None:
        """The attempt has failed. The next one does not see again what has made it fail."""
        self.sights[: self.at] = _without(self.sights[: self.at], forget)
        self.at, self.failures = 0, self.failures + 1
        self._changed(0)

    def replace_last(self, of: Position) -> None:
        """The next run sees this in place of the last thing that this one has seen."""
        self.at -= 1
        self.sights[self.at :] = [Sight(of, self.sights[self.at].begun, raced=True)]
        self._changed(self.at)
        self.due = True

    def parked(self) -> None:
        """The turn waits for a decision. That may be to go back to the code that comes to all sights."""
        if self._whole is not None:
            self.sights, self.at = self._whole, 0
            self._changed(0)

    def _leave(self, sight: Sight) -> None:
        self.ahead[sight.of] -= 1
        if not self.ahead[sight.of]:
            del self.ahead[sight.of]

    def _changed(self, index: int) -> None:
        for written in (self._journal, self._ledger):
            written.sights, written.stale = min(written.sights, index), True
        self.due = self.due or self.pages > 0

    # --- writing it ---------------------------------------------------------------------------------------------------

    def write(self, journal: dict[Position, FinishedStep], message: bytes) -> None:
        """Add what is new to the turn's journal. A run's first page is whole, and replaces those of earlier runs."""
        written = self._journal
        if not written.stale and (written.sights, written.calls, written.times, written.reads) == self._lengths():
            return
        if not self._journal_pages:
            for position in [position for position in journal if position[:2] == (TRAIL, self.name)]:
                del journal[position]
        page = FinishedStep(message, TRAIL, self.name, self._journal_pages, "done", self._page(written), "", b"", "")
        journal[page.position] = page
        self._journal_pages += 1

    def for_ledger(self) -> tuple[int, bytes]:
        """The next page for the effect ledger, with its number. If it may not get there, call `lost`."""
        page = self._page(self._ledger)
        self.pages += 1
        self.due, self._journal.stale = False, True
        return self.pages - 1, page

    def lost(self) -> None:
        """The effect ledger may not have got the last page."""
        self._ledger, self.due = _Written(), True
        self._ledger.mishaps = {**self.mishaps}

    def _lengths(self) -> tuple[int, int, int, int]:
        return len(self.sights), len(self.calls), len(self._timed), len(self.reads)

    def _page(self, written: _Written) -> bytes:
        first = written.sights
        new = self.sights[first:], self.calls[written.calls :], self._timed[written.times :]
        reads = list(self.reads.items())[written.reads :]
        written.sights, written.calls, written.times, written.reads = self._lengths()
        mishaps, written.mishaps, written.stale = list(written.mishaps.items()), {}, False
        return encode(Page(self.pages, self.failures, self._past, first, *new, reads, mishaps))


def calls_in(journal: Iterable[FinishedStep]) -> list[Made]:
    """The calls in the trails of a turn's journal, including those inside steps."""
    pages = (entry.result for entry in journal if entry.kind == TRAIL and entry.result)
    try:
        return [made for page in pages for made in decode_page(page).calls]
    except msgspec.DecodeError:
        return []  # the run that reads this trail has warned


def mishaps_in(journal: Iterable[FinishedStep]) -> dict[Position, Step]:
    """Of the trail in a turn's journal."""
    pages = (each.result for each in journal if each.kind == TRAIL and each.result)
    try:
        return {of: step for page in pages for of, step in decode_page(page).mishaps}
    except msgspec.DecodeError:
        return {}  # the run that reads this trail has warned


def _without(sights: list[Sight], gone: Callable[[Sight], bool]) -> list[Sight]:
    """If the first of a batch goes, the next one begins the batch."""
    kept: list[Sight] = []
    begins = False
    for sight in sights:
        begins = begins or not sight.joins
        if not gone(sight):
            kept.append(msgspec.structs.replace(sight, joins=False) if begins and sight.joins else sight)
            begins = False
    return kept
