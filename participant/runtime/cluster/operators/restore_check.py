"""A participant's read-only check before a restore.

It reports the agents' code, whether the epoch's state is compatible with it, and the outputs and steps since the epoch,
which a restore cannot undo.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from participant.agents.agent import Agent
from protocol.control.messages import Inspect, Inspected
from protocol.restore.plan import LISTED_MAX, Outside
from protocol.sources import READER_KIND_PREFIX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from participant.effects.entries import Entry
    from participant.runtime.cluster.operators.state_check import Incompatibilities
    from participant.runtime.execution.steps.runner import StepRunner
    from participant.sinks.base import Sink

_DETAIL_CHARS_MAX: Final = 200
_SEARCHED_MAX: Final = 50_000
"""How many steps are read if some are no later effects. Any others count as such."""


async def inspect(
    asked: Inspect,
    *,
    agents: Iterable[Agent],
    factories: Mapping[str, Callable[[str], Agent]],
    sinks: Sequence[Sink],
    steps: StepRunner | None,
    check: Callable[[Mapping[str, type[Agent]]], Incompatibilities] | None = None,
) -> Inspected:
    """Answer the coordinators' request for this check.

    Args:
        asked: The request.
        agents: The agents that are hosted here.
        factories: Kind -> function that makes agents of this kind here.
        sinks: The participant's sinks.
        steps: Runs steps over the effect ledger; None: there is none.
        check: Decodes the states of agents with the classes here, by kind. Blocks. None: this is not asked.
    """
    notes: list[str] = []
    classes: dict[type[Agent], None] = dict.fromkeys(type(agent) for agent in agents)
    known = {kind for cls in classes for kind in cls.__cleancut_kinds__}
    for kind, factory in factories.items():
        # The factory is the class itself or, for a former kind of the class, a partial that wraps it.
        cls: object = factory.args[0] if isinstance(factory, partial) and factory.args else factory
        if isinstance(cls, type) and issubclass(cls, Agent):
            classes[cls] = None
        elif kind not in known:
            notes.append(f"agents of kind {kind} are made by a function; their class is not known in advance")
    outputs, outputs_count = await _outputs(asked.epoch, sinks, notes)
    effects, effects_count = await _effects(asked, steps, notes)
    unfit = None
    if check is not None:
        unfit = await asyncio.to_thread(
            check, {kind: agent_class for agent_class in classes for kind in agent_class.__cleancut_kinds__}
        )
        notes += unfit.notes
    return Inspected(
        session=asked.session,
        request=asked.request,
        codes=tuple(cls.__cleancut_code__() for cls in classes),
        outputs=tuple(outputs[:LISTED_MAX]),
        outputs_count=outputs_count,
        effects=tuple(effects[:LISTED_MAX]),
        effects_count=effects_count,
        notes=tuple(notes),
        unfit=None if unfit is None else unfit.states,
        undecodable=() if unfit is None else unfit.messages,
    )


async def _outputs(epoch: int, sinks: Sequence[Sink], notes: list[str]) -> tuple[list[Outside], int | None]:
    outputs: list[Outside] = []
    any_listed = False
    count = 0
    for sink in sinks:
        outputs_after: Any = getattr(sink, "outputs_after", None)
        if outputs_after is None:
            notes.append(f"sink {sink.name} cannot list the outputs that it accepted after an epoch")
            continue
        try:
            if hasattr(sink, "count_outputs_after"):  # it may have the tokens of many days
                taken = await outputs_after(epoch, LISTED_MAX)
                count += await sink.count_outputs_after(epoch)
            else:
                taken = await outputs_after(epoch)
                count += len(taken)
        except Exception as error:  # noqa: BLE001 - a user's sink may raise anything
            notes.append(f"sink {sink.name} failed to list its outputs: {str(error) or type(error).__name__}")
            continue
        any_listed = True
        outputs += [
            Outside(kind="output", place=sink.name, agent=agent, token=token, detail=f"after epoch {after}")
            for token, agent, after in taken
        ]
    return outputs, count if any_listed else None


async def _effects(asked: Inspect, steps: StepRunner | None, notes: list[str]) -> tuple[list[Outside], int | None]:
    if steps is None:
        return [], None
    try:
        entries, count = await steps.steps_after(asked.epoch, LISTED_MAX)
        if count > len(entries) and not all(_is_later_effect(entry, asked) for entry in entries):
            entries, count = await steps.steps_after(asked.epoch, _SEARCHED_MAX)
    except Exception as error:  # noqa: BLE001 - the restore plan does not require the effect ledger
        notes.append(f"the effect ledger does not answer: {str(error) or type(error).__name__}")
        return [], None
    effects = [
        Outside(kind="effect", place=entry.name, agent=entry.agent, token=entry.token, detail=_detail(entry))
        for entry in entries
        if _is_later_effect(entry, asked)
    ]
    return effects, len(effects) + count - len(entries)


def _is_later_effect(entry: Entry, asked: Inspect) -> bool:
    """The steps of a source's readers only record how they have split its records."""
    return entry.incarnation >= asked.incarnation and not entry.agent.startswith(READER_KIND_PREFIX)


def _detail(entry: Entry) -> str:
    return f"{entry.state.value}: {entry.shown}"[:_DETAIL_CHARS_MAX]
