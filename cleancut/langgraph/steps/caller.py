"""Lets one coroutine serve both the async and the blocking variant of a LangGraph function."""

# ruff: noqa: ANN401 - the values of any graph

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable
from typing import Any, Final

from cleancut import adapters
from cleancut.adapters.second_call import record, record_blocking, run_has_ended, run_has_ended_blocking
from cleancut.langgraph.memory import (
    Part,
    plain,
)
from cleancut.langgraph.running import RUNNING, Running
from cleancut.langgraph.saver import at_once
from cleancut.langgraph.values import Values
from participant import current
from participant.agents.steps.nested import top_of

_HAS_LANES: Final = "the graph begins"
"""An empty step in each node before a run's first commit. Records of 3126c19 lack it. Its name is stored."""


class Caller:
    """How a wrapper waits: with ``await``, or, if its coroutine runs under `at_once`, by blocking its thread."""

    def __init__(self, run: Running, *, blocks: bool) -> None:
        self.run, self.blocks, self.whole = run, blocks, Values(run.serde, {})

    @property
    def ctx(self) -> Any:
        """The current context, in its blocking form for a synchronous caller."""
        return current().blocking if self.blocks else current()

    async def wait(self, made: Any) -> Any:
        return made if self.blocks else await made

    def function(self, work: Callable[[], Awaitable[Any]]) -> Any:
        return (lambda: at_once(work())) if self.blocks else work

    async def ask(self, question: object, **settings: Any) -> Any:
        return await self.wait(self.ctx.ask(plain(question), **settings))

    async def ended(self, result: Any) -> Any:
        """Of a run or a request. The code of the tool around it may act from here on."""
        await self.wait((run_has_ended_blocking if self.blocks else run_has_ended)())
        return result

    async def enter(self, part: Part, channels: Any) -> None:
        """For the function of a step."""
        if (stored := self.run.stored) is None:
            recorded = turn.inside_any_step() if (turn := top_of(current()).run) else set()
            if not (stored := bool(recorded) and _HAS_LANES not in recorded):
                await self.wait((record_blocking if self.blocks else record)(_HAS_LANES))
        part.held, part.settled = adapters.hold_sends(current()), []
        RUNNING.set(dataclasses.replace(self.run, part=part, channels=channels, stored=stored, in_model=False))

    def release(self, held: list[Any]) -> None:
        if (part := self.run.part).outer is None:
            adapters.release_sends(self.ctx, held)
        else:
            part.held += held
            part.settled += held
