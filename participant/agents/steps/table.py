"""Says what a step or a question is: recorded, to be done, or for a person to decide (P7, P11, P14). Pure.

The first row that fits counts. ``charge`` is a step that must not be repeated, in a turn that has run before.

=====================  ===========================================================================  ====================
row                    example                                                                      verdict
=====================  ===========================================================================  ====================
no past                The turn runs for the first time, and ``charge`` has no key.                 `Do`
claimed before         The process died between the claim of ``charge`` and its end.                `Resolve` or `Park`
ended                  The effect ledger has the receipt.                                           `Recorded`
spelled otherwise      An earlier release has printed the message's id in its key in another way.   `Move`
fails the beginning    A step of ``on_start`` has failed, and the code is corrected since.          `Move`
in the journal         The last epoch has the receipt.                                              `Recorded`
cancelled              The turn is cancelled, and no run has finished ``charge``.                   `Need`
no token yet           A rollback has undone turns, and one of them may have made this charge.      `Need`
has raised             The handler has caught an error of ``charge``, and has acted on it.          `Raised`
keyed otherwise        New code has given ``charge`` a key, and the journal has it without one.     `Recorded`
left over              ``charge`` is new, and the turn has not come to ``pay``, which it has done.  `Park` or `Copy`
cancelled and new      The turn is cancelled, and a person has said that ``charge`` is not ``pay``. `Need`
name is taken          ``Refunds.create`` has a key that ``Charges.create`` has had.                `Move`
undone by a user       A user has undone an equal ``charge``, and this turn replaces that one.      `Copy` or in doubt
cannot be known        The agent's former effect ledger cannot be asked here, or a gap is open.     `Do`, in doubt
new                    Nothing says that ``charge`` was begun.                                      `Do`
=====================  ===========================================================================  ====================

`Do` begins with a claim, and the ledger may answer that it knows the token. The table is then asked again, with that entry.
An end with other arguments is no answer for the call: see `_with_end`. What a row needs and nobody has read yet is never
taken as absent. The verdict is `Need` then.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from enum import Enum
from typing import Final, TypeAlias

import msgspec

from participant.agents.failures.failed_steps import in_the_way, round_of
from participant.agents.replay.history import owner_in
from participant.agents.steps.owners import is_another, with_class
from participant.agents.steps.rules import (
    PLAIN,
    AskCall,
    Call,
    Parking,
    StepCall,
    StepDiverged,
    StepUndecided,
    finished_of,
)
from participant.effects.entries import LEFT_OVER, Entry, State, intent_digest, shown_call
from participant.effects.ledger import Known
from participant.effects.reach import shown
from protocol.control.gaps import Gap
from protocol.epochs.journal import FinishedStep, Position

COPYING: Final = b"copies a result."
"""The `Entry.claim_id` of a `Copy`. The claim has the result, so a crash before its end leaves nothing to be done."""


class Spelling(msgspec.Struct, frozen=True):
    """A call as an earlier release encoded it: with the ``repr`` of a message id, or with a `Say` without ``parts``."""

    name: str
    key: bytes
    intent: bytes


class Reuse(msgspec.Struct, frozen=True):
    """What became of an equal step that a user has undone. With neither a result nor a doubt, the new call is made."""

    result: bytes | None = None
    notes: str = ""
    doubt: str = ""


def _no_token(position: Position, _round: int) -> str:
    raise AssertionError(f"no row needs the token of {position} once a claim is known that has no end")


class Facts(msgspec.Struct, kw_only=True):
    """What is known of one call."""

    agent: str
    token_at: Callable[[Position, int], str] = _no_token
    """Gives the token of a position in this turn, for a round."""
    journal: Mapping[Position, FinishedStep] = {}
    beginning: bool = False
    """The turn is ``on_start``, ``on_restored`` or a migration."""
    failed_before: bool = False
    """An attempt of the turn has failed."""
    unheard: Collection[str] = ()
    """Effect ledgers that may know of the agent's steps, and cannot be asked here."""
    gap: Gap | None = None
    """A time of which all effect ledgers may have lost steps."""
    spelling: Spelling | None = None
    """None: all releases encode the call alike."""
    error: bytes | None = None
    """What an earlier run has seen this call raise."""
    shares_position: bool = False
    """The journal's end at its position may be that of another call with the same key."""
    cancelled: bool = False
    """The turn is cancelled, and the code that makes the call does not know that."""
    has_ended: bool = False
    """An earlier run has seen it end."""
    renamed: bool = False
    """It may be the new name of a step whose end an earlier run has seen."""
    passes_steps: bool = False
    """The turn has not come to all steps that it has done before."""

    token: str = ""
    """That of its place, or of the step that it takes over from an undone turn; "": not read."""
    unclear: str = ""
    """Why nobody can tell whether an undone turn has made it."""
    alike: FinishedStep | None = None
    """An end in the journal of an equal call, which had a key if this one has none, or the other way round."""
    left_over: list[Entry] | None = None
    """The steps that the turn does not come to, and that were or may have been done; None: not read."""
    undone: str = ""
    """The token of a step that a user has undone, and that this call may repeat."""
    reuse: Reuse | None = None
    """What became of that step; None: not read."""
    entries: dict[str, Entry | None] = {}
    """What was read of the effect ledger, by token."""
    claimed: Known | None = None
    """What has come of `Do`: an entry with its end, or somebody's claim."""
    person_refused: bool = False
    """A person was asked whether it may take an end with other arguments."""

    def may_lack_calls(self) -> bool:
        """Whether the agent may have made calls of which the effect ledger at hand knows nothing."""
        return bool(self.unheard) or self.gap is not None

    def entry(self, token: str) -> Entry | None:
        """The ledger's entry; None: it has none."""
        if token not in self.entries:
            raise _UnreadError(token)
        return self.entries[token]

    def was_begun(self, token: str) -> Entry | None:
        """The same, unless that step certainly did not happen."""
        entry = self.entry(token)
        return None if entry is None or entry.state is State.RELEASED else entry

    def token_of(self, position: Position, rounds_ahead: int = 0) -> str:
        """The token of a position in its present round, or in a later one."""
        return self.token_at(position, round_of(self.journal, position) + rounds_ahead)


class _UnreadError(Exception):
    """A row needs the entry with this token."""


# --- verdicts ---------------------------------------------------------------------------------------------------------


class Recorded(msgspec.Struct, frozen=True):
    """The call has this end."""

    end: FinishedStep


class Raised(msgspec.Struct, frozen=True):
    """The call raises this encoded error again."""

    error: bytes


class Do(msgspec.Struct, frozen=True):
    """Claim the token. If it was free, make the call or ask the question."""

    token: str
    doubt: str = ""
    """Why the call is not made although the token was free. The claim lets a resolver or a person say what has happened."""
    for_a_person: bool = False
    """No resolver can say it, since it may have happened under another token."""
    gaps: tuple[str, ...] = ()
    """The names of the gaps that cause `doubt`."""


class Resolve(msgspec.Struct, frozen=True):
    """The step was begun. Repeat it if it is idempotent, and else ask its resolver. Without one, it is in doubt."""

    claim: Entry
    doubt: str


class Park(msgspec.Struct, frozen=True):
    """A person has to decide."""

    why: Parking


class Copy(msgspec.Struct, frozen=True):
    """The call is a step that was undone, or that is left over. Record this result under the token."""

    token: str
    result: bytes
    notes: str = ""


class Move(msgspec.Struct, frozen=True):
    """The call belongs to another place. Ask again from there."""

    name: str
    key: bytes
    behind: FinishedStep | None = None
    """The end that makes it go to the next round of its position (`participant.agents.failures.failed_steps`)."""


class Source(Enum):
    """What the table can ask for, beside entries."""

    TOKEN = "token"  # noqa: S105 - no secret
    """`Facts.token`, with `unclear` and `alike`."""
    LEFT_OVER = "left over"
    UNDONE = "undone"
    """`Facts.reuse`."""
    CANCELLATION = "cancellation"
    """Wait. The call goes on only if the turn cannot end without it."""


class Need(msgspec.Struct, frozen=True):
    """Find this out, and ask again. A text is the token of an entry."""

    what: str | Source


class Ask(msgspec.Struct, frozen=True):
    """Ask a person whether the call may take this end, although its arguments are others."""

    token: str
    end: FinishedStep


Verdict: TypeAlias = Recorded | Raised | Do | Resolve | Park | Copy | Move | Need | Ask


def decide(call: Call, facts: Facts | Known | None) -> Verdict:
    """What a call is. One that certainly has no past needs no `Facts`: give None, and after `Do` its own end."""
    if facts is None:
        return Do(call.place)
    if isinstance(facts, Known):
        return Recorded(finished_of(facts.entry))
    try:
        return next(verdict for row in ROWS if (verdict := row(call, facts)) is not None)
    except _UnreadError as unread:
        return Need(unread.args[0])


# --- rows -------------------------------------------------------------------------------------------------------------


def _claimed_before(call: Call, facts: Facts) -> Verdict | None:
    if facts.claimed is None or not isinstance(call, StepCall):
        return None
    entry = facts.claimed.entry
    owner = owner_in(entry.traits) if call.key else ""
    if is_another(owner, call.owner) and entry.accepted != call.intent:
        if longer := with_class(call.name, call.owner):
            return Move(longer, call.key)
        why = f"{entry.shown} by another function of that name ({owner}; name=... tells them apart)"
        return Park(_diverged(facts.agent, call, entry.token, why))
    if entry.ended:
        return None
    if entry.claim_id == COPYING:
        return Copy(entry.token, entry.result, entry.reason)
    if entry.reason:
        return Park(_unclear(facts.agent, call, entry))
    asks_first = call.resolve is not None and not call.idempotent
    same = _has_intent(call, facts, entry.intent) or call.intent == entry.accepted
    if same or (call.diverged == "replay" and (asks_first or call.repeatable)):
        return Resolve(entry, facts.claimed.doubt or _why_in_doubt(entry))
    if facts.failed_before and call.harmless and not call.key:
        # The attempt after a failure may have seen something else, such as another error of the first service.
        return Move(call.name, call.key, _as_if_done(entry))
    # The step may have happened with the other arguments. So it must not be tried with these.
    return Park(_diverged(facts.agent, call, entry.token, entry.shown))


def _ended(call: Call, facts: Facts) -> Verdict | None:
    if facts.claimed is None:
        return None
    entry = facts.claimed.entry
    return _unless_begun_anew(call, facts, finished_of(entry), entry.token)


def _spelled_otherwise(call: Call, facts: Facts) -> Verdict | None:
    old = facts.spelling
    if old is None or (old.name, old.key) == (call.name, call.key) or call.position in facts.journal:
        return None
    position = call.kind.value, old.name, call.ordinal, old.key
    known = position in facts.journal or round_of(facts.journal, position) or facts.was_begun(facts.token_of(position))
    return Move(old.name, old.key) if known else None


def _fails_the_beginning(call: Call, facts: Facts) -> Verdict | None:
    if not facts.beginning or not isinstance(call, StepCall):
        return None
    end = facts.journal.get(call.position)
    if end is None and (entry := facts.was_begun(call.place)) is not None:
        end = _as_if_done(entry)
    return Move(call.name, call.key, end) if end is not None and in_the_way(end, call) else None


def _in_the_journal(call: Call, facts: Facts) -> Verdict | None:
    end = facts.journal.get(call.position)
    return None if end is None or facts.shares_position else _with_end(call, facts, end, call.place)


def _cancelled(call: Call, facts: Facts) -> Verdict | None:
    """A renamed step may still get the old one's result, on which the turn's tidying may rest."""
    return None if facts.renamed else _cancelled_and_new(call, facts)


def _cancelled_and_new(_: Call, facts: Facts) -> Verdict | None:
    return Need(Source.CANCELLATION) if facts.cancelled and not facts.has_ended else None


def _no_token_yet(_: Call, facts: Facts) -> Verdict | None:
    return None if facts.token else Need(Source.TOKEN)


def _has_raised(_: Call, facts: Facts) -> Verdict | None:
    return None if facts.error is None else Raised(facts.error)


def _keyed_otherwise(call: Call, facts: Facts) -> Verdict | None:
    if facts.alike is None or facts.entry(facts.token) is not None:
        return None
    return _unless_begun_anew(call, facts, facts.alike, facts.token)


def _left_over(call: Call, facts: Facts) -> Verdict | None:
    """The new step may be an old one under another name, or do the same thing on another branch of the handler."""
    if not facts.passes_steps or call.repeatable or not isinstance(call, StepCall) or facts.was_begun(facts.token):
        return None
    if facts.left_over is None:
        return Need(Source.LEFT_OVER)
    mark = LEFT_OVER + intent_digest(msgspec.msgpack.encode((call.name, call.key, call.intent)))
    for left in facts.left_over:
        if left.accepted == mark:
            return Copy(facts.token, left.result)
    undecided = [left for left in facts.left_over if not left.accepted.startswith(LEFT_OVER)]
    if not undecided:
        return None
    left = next((each for each in undecided if each.intent == call.intent), undecided[0])
    return Park(_is_left_over(facts.agent, left, call, mark))


def _name_is_taken(call: Call, facts: Facts) -> Verdict | None:
    """The other class's step may have given the plain name back since, as one does that did not happen."""
    longer = with_class(call.name, call.owner) if call.key else ""
    if not longer or facts.entry(facts.token_at((call.kind.value, longer, 0, call.key), 0)) is None:
        return None
    return None if facts.was_begun(facts.token) else Move(longer, call.key)


def _undone_by_a_user(call: Call, facts: Facts) -> Verdict | None:
    if not facts.undone or not isinstance(call, StepCall) or facts.entry(facts.token) is not None:
        return None
    if facts.reuse is None:
        return Need(Source.UNDONE)
    if facts.reuse.result is not None:
        return Copy(facts.token, facts.reuse.result, facts.reuse.notes)
    if not facts.reuse.doubt:
        return None
    # The other side knows the old call by the old token, so a resolver would look for the wrong one.
    doubt = f"may have been done in a turn that was undone ({facts.undone}), and {facts.reuse.doubt}"
    return Do(facts.token, doubt, for_a_person=call.wants_token or call.resolve is None)


def _cannot_be_known(call: Call, facts: Facts) -> Verdict | None:
    if not isinstance(call, StepCall):
        return None  # to ask a question twice does no harm
    if facts.unclear:
        return Do(facts.token, facts.unclear, for_a_person=True)
    if facts.unheard and not call.idempotent and facts.entry(facts.token) is None:
        gaps = tuple(facts.unheard) if facts.gap is None else (*facts.unheard, facts.gap.name)
        return Do(facts.token, f"may have been done before: its agent was at {shown(facts.unheard)}", gaps=gaps)
    if (gap := facts.gap) is not None and not call.idempotent and (gap.holds or call.resolve is not None):
        # A step that had not happened may have been tried again in the lost time.
        entry = facts.entry(facts.token)
        if entry is None or (entry.state is State.RELEASED and entry.ended_at < gap.at):
            return Do(facts.token, f"may have been done before: {gap.why} ({gap.name})", gaps=(gap.name,))
    return None


def _new(_: Call, facts: Facts) -> Verdict:
    return Do(facts.token)


ROWS: Final[tuple[Callable[[Call, Facts], Verdict | None], ...]] = (
    _claimed_before,
    _ended,
    _spelled_otherwise,
    _fails_the_beginning,
    _in_the_journal,
    _cancelled,
    _no_token_yet,
    _has_raised,
    _keyed_otherwise,
    _left_over,
    _cancelled_and_new,
    _name_is_taken,
    _undone_by_a_user,
    _cannot_be_known,
    _new,
)


def _unless_begun_anew(call: Call, facts: Facts, end: FinishedStep, token: str) -> Verdict:
    """Another message with the same key, or an earlier process, may have begun the round after a failure."""
    shared = bool(call.key) or facts.beginning
    if shared and end.state != State.DONE and facts.entry(facts.token_of(call.position, rounds_ahead=1)) is not None:
        return Move(call.name, call.key, end)
    return _with_end(call, facts, end, token)


def _has_intent(call: Call, facts: Facts, recorded: bytes) -> bool:
    return recorded == call.intent or (facts.spelling is not None and recorded == facts.spelling.intent)


def _with_end(call: Call, facts: Facts, end: FinishedStep, token: str) -> Verdict:
    """An end counts if the call has the same intent, or if its author or a person has said that it counts all the same."""
    if _has_intent(call, facts, end.intent) or call.diverged == "replay":
        return Recorded(end)
    if (entry := facts.entry(token)) is not None and entry.accepted == call.intent:
        return Recorded(end)
    if facts.cancelled:
        return Need(Source.CANCELLATION)  # nobody need decide for a turn that is cancelled
    if call.diverged == "ask" and not facts.person_refused:
        return Ask(token, end)
    return Park(_diverged(facts.agent, call, token, end.shown))


def _as_if_done(entry: Entry) -> FinishedStep:
    """A step without an end may have happened."""
    return finished_of(entry if entry.ended else msgspec.structs.replace(entry, state=State.DONE))


def before_commit(agent: str, commit: StepCall, left_over: list[Entry]) -> Parking | None:
    """Why a commit may not leave these steps behind; None: it may. The next turn would not know of them."""
    left = next((each for each in left_over if not each.accepted.startswith(LEFT_OVER)), None)
    if left is None:
        return None
    parking = _is_left_over(agent, left, commit, LEFT_OVER + commit.intent)
    if left.state is State.DONE:
        parking.saying(
            f"step {left.name}{left.shown} was done and is left over: the handler has started again, and calls ctx.commit() "
            "before it comes to that step. After the commit, the step would be done once more",
            "Put what was committed before under `if not ctx.committed:`, or commit all the same (`cleancut effects settle "
            f"{left.token} --did-not-happen`)",
        )
    return parking


# --- what people are told ---------------------------------------------------------------------------------------------


def name_of(call: Call) -> str:
    """A step's name, for people."""
    return "question" if isinstance(call, AskCall) else call.name


def _why_in_doubt(claim: Entry) -> str:
    if claim.blocking_gaps:
        return (
            f"may have been done before: its record may be missing because of the gap {', '.join(claim.blocking_gaps)}"
        )
    return "was begun, and its end is not recorded"


def _diverged(agent: str, call: Call, token: str, recorded: str) -> StepDiverged:
    error = StepDiverged(agent, name_of(call), token, call.intent, call.result, recorded=recorded, wanted=call.shown)
    if call.borrows:
        remedy = (
            f"If both inputs mean the same, run `cleancut effects settle {token} --take-recorded`. "
            "Otherwise cancel the message, and send one for the work that remains"
        )
        error.saying(error.why, remedy, error.call)
    return error


def _unclear(agent: str, call: StepCall, entry: Entry) -> StepUndecided:
    why = f"step {call.name} {entry.reason}. It may be one of them; a step with key=... is known wherever it comes"
    return StepUndecided(agent, call.name, entry.token, call.intent, call.result).saying(why)


def _is_left_over(agent: str, left: Entry, call: StepCall, mark: bytes) -> Parking:
    recorded, wanted = f"{left.name}{left.shown}", f"{call.name}{call.shown}"
    now = f"is left over: the turn runs again, does not come to it, and wants {wanted}"
    then = shown_call(call.name, call.shown)
    if left.state is State.CLAIMED:
        why = f"step {recorded} was begun and {now}. The first may or may not have happened"
        return StepUndecided(agent, left.name, left.token, mark, PLAIN).saying(why, call=then)
    return StepDiverged(agent, left.name, left.token, mark, call.result, recorded=recorded, wanted=wanted).saying(
        f"step {recorded} was done and {now}",
        f"If both are one step, take the recorded result (`cleancut effects settle {left.token} --take-recorded`). If the "
        "new one is still to be done, say --did-not-happen",
        then,
    )
