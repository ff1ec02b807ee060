"""Lets one coroutine serve both the async and the blocking variant of a LangGraph function."""

# ruff: noqa: ANN401 - the values of any graph

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, cast

from cleancut import adapters
from cleancut.adapters.resumable_tools import record, record_blocking, run_has_ended, run_has_ended_blocking
from cleancut.langgraph.memory import (
    Part,
    plain,
)
from cleancut.langgraph.running import RUNNING, Running
from cleancut.langgraph.saver import run_without_loop
from cleancut.langgraph.values import Values
from participant import current
from participant.agents.steps.interrupted import GRAPH_BEGINS
from participant.agents.steps.nested import top_of

if TYPE_CHECKING:
    from participant.runtime.execution.replay.run import HandlerRun


class Caller:
    """How a wrapper waits: with ``await``, or by blocking its thread under `run_without_loop`."""

    def __init__(self, run: Running, *, blocks: bool) -> None:
        self.run = run
        self.blocks = blocks
        self.whole = Values(run.serde, {})
        """A codec that assumes no previously stored blobs."""

    @property
    def ctx(self) -> Any:
        """The current context, in its blocking form for a synchronous caller."""
        return current().blocking if self.blocks else current()

    async def wait(self, result: Any) -> Any:
        return result if self.blocks else await result

    def function(self, work: Callable[[], Awaitable[Any]]) -> Any:
        return (lambda: run_without_loop(work())) if self.blocks else work

    async def ask(self, question: object, **settings: Any) -> Any:
        return await self.wait(self.ctx.ask(plain(question), **settings))

    async def ended(self, result: Any) -> Any:
        """Report that a run or request has finished. The enclosing tool may have side effects from here on."""
        await self.wait((run_has_ended_blocking if self.blocks else run_has_ended)())
        return result

    async def enter(self, part: Part, channels: Any) -> None:
        """Set up the context at the start of a step's function, and buffer the messages that it sends.

        `part` is the node, tool call or model request that the step runs. Its buffer is `held`, and `settled` is the
        subset that came from finished children.
        """
        # Old releases match records by position, and not by lane (a stable task name). None means not known yet.
        is_legacy = self.run.stored
        if is_legacy is None:
            # Records without the marker step come from an old release.
            turn = cast("HandlerRun | None", top_of(current()).run)
            recorded = turn.nested.inside_any_step() if turn else set()
            is_legacy = bool(recorded) and GRAPH_BEGINS not in recorded
            if not is_legacy:
                await self.wait((record_blocking if self.blocks else record)(GRAPH_BEGINS))
        part.held = adapters.hold_sends(current())
        part.settled = []
        RUNNING.set(dataclasses.replace(self.run, part=part, channels=channels, stored=is_legacy, in_model=False))

    def release(self, held: list[Any]) -> None:
        """Pass a finished step's buffered messages to the enclosing step, or to the turn."""
        if (part := self.run.part).outer is None:
            adapters.release_sends(self.ctx, held)
        else:
            part.held += held
            part.settled += held
