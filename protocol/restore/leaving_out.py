"""The operator's selection of inputs to exclude from a restore, and its preview. No I/O.

A restore normally redelivers the inputs accepted after its epoch. Here, a token is an input's idempotency key.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from blake3 import blake3
from msgspec import UNSET
from msgspec.structs import replace

from protocol.errors import LimitExceeded
from protocol.limits import LEAVE_OUT_TOKENS_MAX
from protocol.previews import Consequence, counted
from protocol.restore.ancestry import LeftOut
from protocol.restore.plan import LaterInputs, SplitInput

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from protocol.restore.plan import RestorePlan

UNKNOWN_HINT: Final = "`cleancut task list` has the tokens; an input that the epoch has already needs an earlier epoch"
MISSING_HINT: Final = (
    "choose a newer epoch, or first start the program with allow_lost_input=True to give that input up"
)
LATE_HINT: Final = (
    "choose a newer epoch, leave that input out and send it again with new tokens, "
    "or accept any order with --allow-reordering (allow_reordering in the API)"
)
_OVERTAKEN: Final = (
    "Input at another participant may overtake it. If that matters, leave it out, and send it again with new tokens"
)
NEWER_HINT: Final = (
    "confirm again, or leave out only what was shown and handle newer input with --keep-newer (keep_newer in the API)"
)
_UNREAD: Final = "unread"
"""The id of the consequence for a log that was not read. For other logs it is a position."""
_NAMED_MAX: Final = 8


def token_digest(token: str) -> str:
    """Return the short digest that the ledger stores instead of a possibly long token."""
    return blake3(token.encode(errors="replace")).hexdigest(8)


class InputExclusion(NamedTuple):
    """The inputs to exclude. An input without a token is identified in `tokens` by its message id."""

    tokens: tuple[str, ...] = ()
    everything: bool = False
    allow_reordering: bool = False
    """The operator accepts that newer input may overtake what is not excluded."""
    keep_newer: bool = False
    """Input that has come since the preview is handled again, and does not refuse the restore."""
    through: tuple[tuple[str, int], ...] = ()
    """See `LeftOut.through`."""
    allow_lost_cancellations: bool = False
    """The operator accepts that tasks whose cancellations are forgotten run again."""

    def __bool__(self) -> bool:
        return self.everything or bool(self.tokens)

    @classmethod
    def of(cls, body: Mapping[str, object]) -> InputExclusion:
        """Parse a request body. Raises `LimitExceeded`."""
        tokens = body.get("leave_out", [])
        everything = bool(body.get("leave_out_all"))
        if not isinstance(tokens, list) or not all(isinstance(token, str) and token for token in tokens):
            raise LimitExceeded("the inputs to leave out must be a list of their tokens, and no token may be empty")
        if tokens and everything:
            raise LimitExceeded("leave out either all later input, or some by its tokens")
        if len(named := tuple(dict.fromkeys(tokens))) > LEAVE_OUT_TOKENS_MAX:
            raise LimitExceeded(
                f"one restore leaves out at most {LEAVE_OUT_TOKENS_MAX} inputs by their tokens, not {len(named)}: "
                "restore the epoch again with the others, or leave out all later input"
            )
        return cls(
            named,
            everything,
            allow_reordering=bool(body.get("allow_reordering")),
            keep_newer=everything and bool(body.get("keep_newer")),
            allow_lost_cancellations=bool(body.get("allow_lost_cancellations")),
        )

    def body(self) -> dict[str, object]:
        """The reverse of `of`, for a check. Only the restore itself takes `keep_newer`."""
        fields = {
            "leave_out": [*self.tokens],
            "leave_out_all": self.everything,
            "allow_reordering": self.allow_reordering,
            "allow_lost_cancellations": self.allow_lost_cancellations,
        }
        return {name: value for name, value in fields.items() if value}

    def limited_to(self, seen: Iterable[Consequence], participants: Collection[str]) -> InputExclusion:
        """Exclude no input that came after a preview, not even if it arrives while the restore begins."""
        if not self.everything:
            return self
        ids = dict.fromkeys(participants, "0")
        ids |= {item.subject: item.id for item in seen if item.kind == "input" and item.subject in ids}
        positions = (
            (name, int(text) if text.isascii() and text.isdigit() and len(text) < 19 else 0)
            for name, text in ids.items()
            if text != _UNREAD
        )
        return self._replace(through=tuple(sorted(positions)))

    @property
    def needs_order(self) -> bool:
        """Whether input may be redelivered, and the operator has not given up its order."""
        return not self.allow_reordering and (self.keep_newer or not self.everything)

    @property
    def named(self) -> tuple[str, ...] | None:
        """As `LeftOut.named`; None: nothing is left out."""
        return tuple(sorted(map(token_digest, self.tokens))) if self else None

    def rules(self, epoch: int, incarnation: int) -> tuple[LeftOut, ...]:
        """What a restore with this choice would add to the ledger."""
        return () if self.named is None else (LeftOut(incarnation, epoch, self.named, self.through),)

    def preview(
        self,
        plan: RestorePlan,
        logs: Mapping[str, LaterInputs | str],
        departed: frozenset[str] = frozenset(),
        guarded: frozenset[str] = frozenset(),
        *,
        was_ordered: bool = True,
    ) -> RestorePlan:
        """Add all participants' later inputs to the plan.

        Args:
            plan: The plan so far.
            logs: Each participant's later input, or the reason why its log was not read.
            departed: The participants that do not run, so their input comes late.
            guarded: Those whose late input blocks the restore. An unread log may have such input.
            was_ordered: Whether a client may have seen the order in which this input was handled.
        """
        read = [log for log in logs.values() if isinstance(log, LaterInputs)]
        listed = {item.token: item for log in read for item in log.listed}
        absent = tuple(token for token in self.tokens if token not in listed)
        notes = [f"the input of {name} is not listed: {why}" for name, why in logs.items() if isinstance(why, str)]
        if notes and absent:
            notes.append(f"not found, and left out if such a log has them: {', '.join(map(ascii, absent))}")
        first = sorted(listed.values(), key=lambda item: item.token not in self.tokens)[:LEAVE_OUT_TOKENS_MAX]
        inputs = LaterInputs(
            count=sum(log.count for log in read),
            left_out=sum(log.left_out for log in read),
            listed=tuple(first),
            unknown=() if notes else absent,
        )
        redelivering = sorted(name for name, log in logs.items() if self._may_redeliver(name, log))
        comes_late = not departed.isdisjoint(redelivering)
        if not self.everything and (len(redelivering) > 1 or comes_late or notes):
            shown = ", ".join(redelivering[:3]) + " and others" * (len(redelivering) > 3)
            notes.insert(0, f"the later input of {shown} keeps its order only within each participant. {_OVERTAKEN}")
        late = tuple(name for name in redelivering if name in guarded and self.needs_order)
        # A departed participant with input after the epoch is in `late` already.
        running = {name: logs[name] for name in redelivering if name not in departed}
        split = _split_input(running) if self.needs_order and was_ordered else None
        lost = (_loss(name, log) for name, log in sorted(logs.items()) if isinstance(log, str) or log.count)
        return replace(
            plan,
            inputs=inputs,
            late_input=late,
            split_input=split,
            notes=(*plan.notes, *_emptied(plan, inputs), *notes),
            preview=(*plan.preview, *(lost if self.everything else ())),
        )

    def _may_redeliver(self, participant: str, log: LaterInputs | str) -> bool:
        if isinstance(log, str):
            return not self.everything or participant in dict(self.through)
        return log.count > log.left_out


def _emptied(plan: RestorePlan, inputs: LaterInputs) -> list[str]:
    """Name the agents that the epoch lacks, and that left-out input creates all the same."""
    known = {line.agent for line in plan.agents}
    created = sorted({item.agent for item in inputs.listed if item.left_out} - known)
    if not created:
        return []
    names = ", ".join(created[:_NAMED_MAX]) + " and others" * (len(created) > _NAMED_MAX)
    unless = ", unless they sleep in the epoch" if plan.unread else ""
    return [f"agents that only left-out input has reached stay, with their initial state{unless}: {names}"]


def _loss(participant: str, log: LaterInputs | str) -> Consequence:
    """Describe what leaving out all later input does to one log."""
    if isinstance(log, str):
        return Consequence("input", participant, _UNREAD, f"All later input of {participant} is left out unseen: {log}")
    named = "; ".join(f"{item.token} ({item.type} {item.body} for {item.agent})" for item in log.newest)
    older = f"; and {log.count - len(log.newest):,} older" if log.count > len(log.newest) else ""
    text = f"Leaves out {counted(log.count, 'input')} at {participant}: {named}{older}"
    return Consequence("input", participant, str(log.position), text)


def _split_input(logs: Mapping[str, LaterInputs | str]) -> SplitInput | None:
    """Find an agent that has input in two of these logs, each of which may have input to handle again."""
    accepted_by: dict[str, str] = {}
    unknown = None
    for name, log in logs.items():
        if isinstance(log, str) or log.agents is UNSET:
            unknown = name
            continue
        for agent in log.agents:
            if accepted_by.setdefault(agent, name) != name:
                return SplitInput(participants=(accepted_by[agent], name), agent=agent)
    other = next((name for name in logs if name != unknown), None)
    return None if unknown is None or other is None else SplitInput(participants=(other, unknown))
