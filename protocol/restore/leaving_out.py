"""Which input an operator wants a restore to leave out, and what the preview says of it. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from blake3 import blake3
from msgspec.structs import replace

from protocol.errors import LimitExceeded
from protocol.limits import LEAVE_OUT_TOKENS_MAX
from protocol.restore.ancestry import LeftOut
from protocol.restore.plan import LaterInputs

if TYPE_CHECKING:
    from collections.abc import Mapping

    from protocol.restore.plan import RestorePlan

UNKNOWN_HINT: Final = "`cleancut task list` has the tokens; an input that the epoch has already needs an earlier epoch"
_OVERTAKEN: Final = (
    "Input at another one may overtake it. If that matters, leave it out, and send it again with new tokens"
)


def short(token: str) -> str:
    """What the ledger keeps of a token, which may be long."""
    return blake3(token.encode(errors="replace")).hexdigest(8)


class Choice(NamedTuple):
    """What is to be left out. For an input without a token, the id of its message stands in `tokens`."""

    tokens: tuple[str, ...] = ()
    everything: bool = False

    def __bool__(self) -> bool:
        return self.everything or bool(self.tokens)

    @classmethod
    def of(cls, body: Mapping[str, object]) -> Choice:
        """From the body of a request. Raises `LimitExceeded`."""
        tokens, everything = body.get("leave_out", []), bool(body.get("leave_out_all"))
        if not isinstance(tokens, list) or not all(isinstance(each, str) and each for each in tokens):
            raise LimitExceeded("the inputs to leave out are a list of their tokens, and no token is empty")
        if tokens and everything:
            raise LimitExceeded("leave out either all later input, or some by its tokens")
        if len(named := tuple(dict.fromkeys(tokens))) > LEAVE_OUT_TOKENS_MAX:
            raise LimitExceeded(
                f"one restore leaves out at most {LEAVE_OUT_TOKENS_MAX} inputs by their tokens, not {len(named)}: "
                "restore the epoch again with the others, or leave out all later input"
            )
        return cls(named, everything)

    def body(self) -> dict[str, object]:
        """The reverse of `of`."""
        return {"leave_out_all": True} if self.everything else {"leave_out": [*self.tokens]} if self.tokens else {}

    @property
    def named(self) -> tuple[str, ...] | None:
        """As `LeftOut.named`; None: nothing is left out."""
        return tuple(sorted(map(short, self.tokens))) if self else None

    def rules(self, epoch: int, incarnation: int) -> tuple[LeftOut, ...]:
        """What a restore with this choice would add to the ledger."""
        return () if self.named is None else (LeftOut(incarnation, epoch, self.named),)

    def preview(self, plan: RestorePlan, logs: Mapping[str, LaterInputs | str]) -> RestorePlan:
        """The plan with the later input of all participants. A text says why a participant's log was not read."""
        read = [each for each in logs.values() if isinstance(each, LaterInputs)]
        listed = {each.token: each for log in read for each in log.listed}
        absent = tuple(token for token in self.tokens if token not in listed)
        notes = [f"the input of {name} is not listed: {why}" for name, why in logs.items() if isinstance(why, str)]
        if notes and absent:
            notes.append(f"not found, and left out if such a log has them: {', '.join(map(ascii, absent))}")
        first = sorted(listed.values(), key=lambda each: each.token not in self.tokens)[:LEAVE_OUT_TOKENS_MAX]
        inputs = LaterInputs(
            count=sum(each.count for each in read),
            left_out=sum(each.left_out for each in read),
            listed=tuple(first),
            unknown=() if notes else absent,
        )
        again = sorted(name for name, log in logs.items() if isinstance(log, str) or log.count > log.left_out)
        if not self.everything and (len(again) > 1 or notes):
            shown = ", ".join(again[:3]) + " and others" * (len(again) > 3)
            notes.insert(0, f"the later input of {shown} keeps its order only within each participant. {_OVERTAKEN}")
        return replace(plan, inputs=inputs, notes=(*plan.notes, *notes))
