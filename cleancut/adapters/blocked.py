"""Marks a conversation's message in which a guardrail has blocked something (`protocol.history.withheld`)."""

from __future__ import annotations

from cleancut.adapters.following import RunningExchange
from cleancut.adapters.tools import step_name_of
from cleancut.adapters.turns import Work, awaited
from participant import Context, current
from participant.agents.steps.nested import top_of
from participant.state.fields import TURN_CONTEXT
from protocol.history.withheld import ANSWERS, MARK


def running_exchange() -> RunningExchange | None:
    """The current turn's exchange, or None outside a conversation."""
    ctx = TURN_CONTEXT.get()
    live = getattr(top_of(ctx), "transcript", None) if isinstance(ctx, Context) else None
    return live if isinstance(live, RunningExchange) else None


def note_blocked(tool: str = "") -> None:
    """A guardrail has blocked an answer, or something in a call of `tool`. Steps and threads may call this."""
    if (live := running_exchange()) is None:
        return
    live.pending_marks.add(MARK + (step_name_of(tool) if tool else ANSWERS))
    if tool and live.transcript is not None:
        # The blocked result may quote that of any call inside the tool.
        live.pending_marks.update(MARK + step_name_of(inner) for inner in live.transcript.tools_inside(tool))


async def record_marks() -> None:
    """Record what was noted. Call it before a commit, after which no replay would note it again."""

    async def nothing() -> None:
        pass

    if (live := running_exchange()) is None:
        return
    for name in sorted(live.pending_marks):
        live.pending_marks.remove(name)
        ctx = current()
        with ctx.lane(name):
            await awaited(ctx.step, Work(nothing, shown="()").awaiting, name, name=name, repeatable=True)
