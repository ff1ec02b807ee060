"""Turns ``interrupt()`` into a question, and restarts the node or tool after each answer, as LangGraph does."""

# ruff: noqa: ANN401 - the values of any graph

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Callable
from typing import Any, Final

from langgraph.errors import GraphInterrupt, ParentCommand

from cleancut.langgraph import pinned
from cleancut.langgraph.memory import (
    ANSWERED,
    Part,
    add_notes,
)
from cleancut.langgraph.pinned import keys, recast_checkpoint_ns
from cleancut.langgraph.saver import Local
from cleancut.langgraph.steps.caller import Caller
from cleancut.langgraph.threads import Thread
from participant.agents.calls.errors import repairable

log = logging.getLogger("cleancut.langgraph")
Outcome = tuple[str, Any]
"""An attempt's status (value, parent, interrupt, invalid or unusable), and its payload."""
QUESTIONS: Final = ("interrupt", "invalid")
"""The outcomes after which a person is asked."""
_UNUSABLE: Final = (TypeError, ValueError, LookupError, AttributeError)
"""What a node raises when it reads an answer that has another form than it expects."""


class _Subgraphs(Local):
    """In-memory subgraph checkpoints for one node or tool call. After a crash, subgraphs replay from their steps."""

    async def aget_tuple(self, config: Any) -> Any:
        if keys.NS_END not in (ns := config[keys.CONF]["checkpoint_ns"]):
            raise repairable(
                f"subgraph {ns} has checkpointer=True, which is not supported; keep its state in the parent's"
            )
        return await super().aget_tuple(config)


class Interrupts:
    """The questions and answers of one node or tool call."""

    def __init__(self, caller: Caller, config: Any, part: Part) -> None:
        self._caller = caller
        self._config = config
        self._part = part
        self._saver = _Subgraphs(caller.run.serde, Thread())
        self._question: Any = None
        self._answers: list[Any] = []
        self._refused: list[Any] = []

    def next_attempt(self) -> dict[str, Any]:
        """The entries of ``configurable`` that give an attempt the answers so far."""
        if keys.CONFIG_KEY_SCRATCHPAD not in self._config[keys.CONF]:  # a tool outside any graph
            return {}
        return {
            keys.CONFIG_KEY_SCRATCHPAD: pinned.fresh_scratchpad(self._config, self._answers),
            keys.CONFIG_KEY_RESUMING: self._part.answers > 0,
            keys.CONFIG_KEY_CHECKPOINTER: self._saver,
        }

    def has_subgraph_state(self) -> bool:
        """Whether the next attempt resumes subgraphs from checkpoints that exist only in memory."""
        return bool(self._saver.thread.checkpoints)

    def checked(self, status: str, payload: Any) -> Outcome:
        """Blame an error on the last answer, unless the person has given the same answer before."""
        if status != "unusable":
            return status, payload
        if not self._answers or self._answers[-1] in self._refused:
            raise payload
        return "invalid", repr(payload)

    async def ask(self, status: str, payload: Any) -> None:
        """Wait for an answer after one of the `QUESTIONS` outcomes."""
        if status == "invalid":
            agent = self._caller.ctx.self_id
            log.warning("agent %s: an answer does not fit, so the question is asked again: %s", agent, payload)
            self._refused.append(self._answers.pop())
        else:
            self._question = payload
            self._refused = []
        self._answers.append(await self._caller.ask(self._question))
        self._part.notes.extend(add_notes([ANSWERED]))
        self._part.answers += 1


async def outcome_of(caller: Caller, work: Callable[[], Any], given: dict[str, Any], part: Part) -> Outcome:
    """Run `work`. LangGraph's control-flow exceptions are not failures, so they are returned as outcomes."""
    try:
        return "value", await caller.wait(work())
    except ParentCommand as command:  # the ids of tasks in its address differ from run to run
        return "parent", dataclasses.replace(command.args[0], graph=recast_checkpoint_ns(command.args[0].graph or ""))
    except GraphInterrupt as interrupt:
        pad = given.get(keys.CONFIG_KEY_SCRATCHPAD)
        if pad and pad.interrupt_counter() > len(pad.resume) and interrupt.args[0]:
            return "interrupt", caller.run.question(interrupt.args[0][0])
        raise repairable(
            "a subgraph has stopped where it cannot resume. In a subgraph, use interrupt() instead of interrupt_before "
            "and interrupt_after"
        ) from None
    except Exception as error:
        if pinned.is_invalid_resume(error):
            return "invalid", str(error)
        if part.just_answered and isinstance(error, _UNUSABLE):
            return "unusable", error
        raise
