"""Records a guardrail's "no" after which the run continues, such as a refused tool call or a refused draft.

Hooks are not steps, so a replay calls them again. If one then says yes, the recorded "no" still holds. An adapter calls
`record_refusal` as soon as the hook has decided, since a parallel call may end the run at any time. It asks
`was_refused` before it acts on a "yes".
"""

from __future__ import annotations

from typing import Final

from cleancut.adapters.blocked import note_blocked
from cleancut.adapters.recorded_calls import has_record_in_step, records_ahead
from cleancut.adapters.transcript import RESULT_WITHHELD
from cleancut.adapters.turns import Work, awaited
from participant import current
from participant.effects.entries import Kind

REFUSED: Final = "A guardrail has refused this."
"""What the model gets in place of the reason, if the guardrail gives none in the replay."""
_STEP: Final = "refusal"


async def record_refusal(subject: str, reply: str = REFUSED) -> str:
    """Record that a call or a draft was refused. Return the `reply` of the first run that has recorded it.

    Args:
        subject: Identifies it within the turn, also on replay.
        reply: What the model gets instead. A hook may also skip a call because it has the result in a cache.
    """

    async def recorded() -> str:
        return reply

    ctx = current()
    with ctx.lane(f"{_STEP} {subject}"):
        return str(await awaited(ctx.step, Work(recorded).awaiting, subject, name=_STEP, repeatable=True))


def record_refusal_blocking(subject: str, reply: str = REFUSED) -> str:
    """`record_refusal` for a thread."""
    ctx = current().blocking
    with ctx.lane(f"{_STEP} {subject}"):
        return str(ctx.step(Work(lambda: reply).blocking, subject, name=_STEP, repeatable=True))


def was_refused_in_step(subject: str) -> bool:
    """Whether an earlier run of the enclosing step, such as a graph's node, has recorded that refusal."""
    return has_record_in_step(_STEP, f"{_STEP} {subject}")


def was_refused(subject: str) -> bool:
    """Whether an earlier run of this turn has recorded that refusal.

    Ask after the model request that has proposed the subject. A turn loads its records at its first step.
    """
    return bool(records_ahead(Kind.STEP, _STEP, f"{_STEP} {subject}"))


def was_replaced(subject: str) -> bool:
    """Whether `final_result` has recorded a replacement for this call in an earlier run of the turn."""
    return was_refused(f"result of {subject}")


async def final_result(subject: str, tool: str, *, returned: str, checked: str) -> str:
    """Return the text that the model gets for a call. A guardrail's first replacement holds in every replay.

    Args:
        subject: Identifies the call, as for `record_refusal`.
        tool: The tool's name.
        returned: What the tool has returned.
        checked: What the guardrails have made of it in this run.
    """
    if checked == returned and not was_replaced(subject):
        return checked
    note_blocked(tool)
    # An interrupted record has no text, and must not get the one that was blocked.
    return await record_refusal(f"result of {subject}", RESULT_WITHHELD if checked == returned else checked)
