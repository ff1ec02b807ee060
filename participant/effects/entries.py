"""One entry of the effect ledger, its token, and what its arguments were meant to be.

Rules:
    * The token is a place: H(cluster, agent, input message id, kind, name, ordinal). Message ids are lineage, so work that
      is done again after a rollback comes to the same tokens, whatever its arguments are this time. The cluster is its identity, not
      its name: other clusters of that name ask the same bank.
    * Where the author gives a *key*, the token is H(cluster, agent, kind, name, key), whatever place asks.
    * The *intent* is what must not change between two times: the digest of the declared arguments. The text beside it is
      for people, who must see both versions.
    * An entry says who claimed it: participant, incarnation, session. What is older than the newest that the ledger knows of
      cannot claim and cannot write a result.
"""

from __future__ import annotations

from enum import StrEnum
from functools import lru_cache
from typing import TYPE_CHECKING, Final

import msgspec
from blake3 import blake3

from protocol.limits import EFFECT_SHOWN_CHARS_MAX
from protocol.outputs.output import FencingToken

if TYPE_CHECKING:
    from protocol.ids import ClusterIdentity

TOKEN_BYTES: Final = 16
_IN_STEP: Final = "(in step "
_TOKEN_AT: Final = -2 * TOKEN_BYTES - 1
INTENT_BYTES: Final = 16
PLACES_MAX: Final = 64
"""Of one entry: each is a rollback with an epoch before it."""
LEFT_OVER: Final = b"left over:"
"""In `Entry.accepted`, it lets a turn pass over that step. With a digest behind it, that new step takes its result."""
WITHDRAWN: Final = "withdrawn"
"""The reason of a question that has expired because its turn asks another one, or was cancelled."""
UNKNOWN_ARGUMENTS: Final = b"?"
"""In place of a digest: nothing of what a step was called with can be compared."""
EXACT_OBJECTS: Final = b"="
"""A digest of objects begins so if objects with another such digest are certainly others."""


class Kind(StrEnum):
    """What an entry stands for."""

    STEP = "step"
    """A call that an agent makes."""
    QUESTION = "question"
    """A question that somebody outside answers."""
    TRAIL = "trail"
    """A page of a turn's trail (`participant.agents.replay.history`), in `Entry.result`. It is done when it is claimed."""


class State(StrEnum):
    """How far a step or a question has come."""

    CLAIMED = "claimed"
    """A step: it was about to be done; whether it was is not known here. A question: it is open."""
    DONE = "done"
    """It happened, and this is its result; or the question's answer."""
    FAILED = "failed"
    """It was tried, and has a definite end that is no result."""
    RELEASED = "released"
    """It certainly did not happen; it may be claimed anew."""
    EXPIRED = "expired"
    """A question that nobody answered in time."""


_ENDS: Final = frozenset({State.DONE, State.FAILED, State.EXPIRED})


class Place(msgspec.Struct, array_like=True, frozen=True):
    """Where a turn comes to a step or question, and in whose life."""

    token: str
    """See `effect_token`."""
    agent: str
    message_id: bytes
    after: int
    """Newest epoch that had been started by then: what goes back to this one or an older one undoes the turn. -1: an older build did not say."""
    participant: str
    """Empty: the log of turns does not have the turn, so it was undone."""
    incarnation: int
    session: int


SUSPENDED_CLAIM: Final = b"suspended:"
"""Begins the id of a claim whose function a drain has suspended between two nested steps.

Whoever calls the function again takes the claim under a new id first, which removes this mark.
"""
_GAP_CLAIM: Final = b"blocked by gaps:"


def gap_claim_id(claim_id: bytes, gaps: tuple[str, ...]) -> bytes:
    """The id for a claim whose function was not called, only because of these gaps.

    Whoever calls the function takes the claim under a new id first, which removes this mark.
    """
    return _GAP_CLAIM + " ".join((claim_id.hex(), *sorted(set(gaps)))).encode()


class Entry(msgspec.Struct, array_like=True, gc=False):
    """One effect. Append-only: old readers skip the rest."""

    token: str
    kind: Kind
    agent: str
    message_id: bytes
    """Of the message whose turn came to this position."""
    name: str
    ordinal: int
    """From 0, among those of one name in one turn, in order of calling."""
    intent: bytes
    """Digest of the declared arguments."""
    shown: str
    """The declared arguments, for people."""
    payload: bytes
    """A question: the encoded question."""
    participant: str
    incarnation: int
    session: int
    claim_id: bytes
    """Of this very claim: one that is repeated because its answer was lost is the same claim."""
    claimed_at: int
    """Wall clock, nanoseconds: for people."""
    state: State = State.CLAIMED
    result: bytes = b""
    """Encoded."""
    reason: str = ""
    """Why it failed, or what made it doubtful."""
    ended_at: int = 0
    """Wall clock, nanoseconds."""
    settled: bool = False
    """An operator said so."""
    accepted: bytes = b""
    """Intent that differs from the recorded one and that an operator accepted."""
    closed_after: int = -1
    """The turn has committed: the newest epoch started by then. Only it and older ones can bring the position back. -1: not yet."""
    closed_in: int = 0
    """Incarnation in which the turn has committed."""
    key: bytes = b""
    """That the author gave, encoded; empty: it is known by its place."""
    arguments: bytes = b""
    """Digest of all arguments, the function's own among them; empty: the intent has them all."""
    after: int = -1
    """See `Place.after`."""
    places: tuple[Place, ...] = ()
    """That have had it, oldest first, each in its own history (`participant.effects.undone`); empty: its own alone."""
    traits: bytes = b""
    """See `participant.agents.replay.history.Traits`; empty: they were not recorded."""
    origin: str = ""
    """`Envelope.origin` of its turn's message; empty: it comes from no input, or data format 3 has written this."""

    @property
    def blocking_gaps(self) -> list[str]:
        """The gaps that alone keep this step in doubt (see `gap_claim_id`). Empty for any other entry."""
        if self.state is not State.CLAIMED or not self.claim_id.startswith(_GAP_CLAIM):
            return []
        return self.claim_id.removeprefix(_GAP_CLAIM).decode().split()[1:]

    @property
    def had_by(self) -> tuple[Place, ...]:
        """The places that have had it."""
        return self.places or (
            Place(
                self.token, self.agent, self.message_id, self.after, self.participant, self.incarnation, self.session
            ),
        )

    def placed(self, place: Place) -> tuple[Place, ...]:
        """Its places with this one as the last.

        Nothing brings back those of the same incarnation, and those since which no epoch has been started.
        """
        others = (each for each in self.had_by if each.after < place.after and each.incarnation != place.incarnation)
        return (*others, place)[-PLACES_MAX:]

    def places_if_taken(self, fence: FencingToken) -> tuple[Place, ...]:
        """Its places once the claim has this holder. A step may outlive a rollback, and still belongs to the undone turn."""
        return self.places if fence == self.claimed_by or self.after < 0 else self.had_by

    @property
    def claimed_by(self) -> FencingToken:
        """Whose claim it is."""
        return FencingToken(self.participant, self.incarnation, self.session)

    @property
    def loose(self) -> bool:
        return self.closed_after < 0 or bool(self.places)

    @property
    def spent(self) -> bool:
        """Only a rollback can make a turn ask for it again: its turn has committed, and it has no key."""
        return self.ended and self.closed_after >= 0 and not self.key and bool(self.had_by[-1].participant)

    @property
    def ended(self) -> bool:
        """It has a result of some kind."""
        return self.state in _ENDS


def effect_token(
    cluster: ClusterIdentity, agent: str, message_id: bytes, kind: Kind, name: str, ordinal: int, key: bytes = b""
) -> str:
    """The token of a place, or of a key: 32 hex digits.

    Args:
        cluster: A fork of the cluster does its own effects.
        agent: Whose turn; its first name, if it has been renamed.
        message_id: Of the message that the turn handles.
        kind: Steps and questions are counted apart.
        name: Of the step.
        ordinal: From 0, among those of this kind and name in the turn.
        key: That the author gave, encoded: it counts in place of message and ordinal.
    """
    if key:
        return _token(b"cleancut effect by key", cluster, agent, kind, plain_name(name), key)
    if step_around(name):
        message_id = b""  # the token of the step around it says where it belongs, and another turn may take that over
    number = b"%d" % ordinal
    text = _before_ordinal(cluster, agent, message_id, kind, name) + len(number).to_bytes(4, "big") + number
    return blake3(text).hexdigest(length=TOKEN_BYTES)


def in_step(name: str, token: str) -> str:
    """The name of a step, a question or a page inside the step with this token; "": it is inside none."""
    return f"{name} {_IN_STEP}{token})".lstrip() if token else name


def step_around(name: str) -> str:
    """The token that `in_step` has put into a name; "": it has none."""
    return name[_TOKEN_AT:-1] if name.endswith(")") and name[:_TOKEN_AT].endswith(_IN_STEP) else ""


def plain_name(name: str) -> str:
    """A name without that token."""
    return name[: _TOKEN_AT - len(_IN_STEP)].removesuffix(" ") if step_around(name) else name


@lru_cache(maxsize=1024)
def _before_ordinal(*parts: str | bytes) -> bytes:
    return _text(b"cleancut effect", *parts)


def next_token(token: str) -> str:
    """The token of what is done at a place whose own token stands for something that another place has by now."""
    return _token(b"cleancut effect again", token)


def reworded_token(token: str) -> str:
    """The token of the question that is asked in place of this one, with another text."""
    return _token(b"cleancut question reworded", token)


def round_token(token: str, number: int) -> str:
    """The token of a place whose step had failed and is done anew (`participant.agents.failures.failed_steps`)."""
    return _token(b"cleancut effect round", token, str(number)) if number else token


def _token(*parts: str | bytes) -> str:
    return blake3(_text(*parts)).hexdigest(length=TOKEN_BYTES)


def _text(*parts: str | bytes) -> bytes:
    """Each part has its length before it, so no two lists of parts have one text."""
    text = b""
    for part in parts:
        data = part if isinstance(part, bytes) else part.encode()
        text += len(data).to_bytes(4, "big") + data
    return text


def intent_digest(encoded: bytes) -> bytes:
    """The digest of encoded arguments."""
    return blake3(encoded).digest(length=INTENT_BYTES)


def same_objects(one: bytes, other: bytes) -> bool | None:
    """Compare the digests of two steps' objects (`participant.agents.steps.objects`). None: nobody can tell."""
    if one == other != UNKNOWN_ARGUMENTS:
        return True
    # The digest of their code may follow, which a deploy can change.
    differ = one[: 1 + INTENT_BYTES] != other[: 1 + INTENT_BYTES]
    return False if differ and one[:1] == other[:1] == EXACT_OBJECTS else None


def shown_arguments(values: object) -> str:
    """Arguments for people: one line, bounded, whatever their own ``__repr__`` does."""
    try:
        whole = repr(values)
    except Exception:  # noqa: BLE001 - a user's __repr__ may raise anything, and the step must go on
        return "(cannot be shown)"
    # To split megabytes into words would hold the event loop, and only the beginning is shown.
    beginning = whole[: 100 * EFFECT_SHOWN_CHARS_MAX]
    text = " ".join(beginning.split())
    length = len(text) + len(whole) - len(beginning)
    if length > EFFECT_SHOWN_CHARS_MAX:
        text = f"{text[: EFFECT_SHOWN_CHARS_MAX - 40]}... ({length} characters)"
    return text


def shown_call(name: str, arguments: str) -> str:
    """A step as people write a call, from `shown_arguments`."""
    if not arguments.startswith("("):
        return f"{plain_name(name)}({arguments})"
    return plain_name(name) + (f"{arguments[:-2]})" if arguments.endswith(",)") else arguments)
