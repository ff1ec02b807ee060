"""The rule that a chat does not start a side effect while an earlier one of that name is in doubt. No I/O.

Any other agent stops until such a step is settled. A chat continues, and its user asks for the refund again. That is a
new step with a new token, so no service can tell that it is a repetition.

Rules:
    * Only what the program has declared as a side effect is refused: a step of its own in a tool or a node, and a tool
      that has the rule ``doubt`` or needed an approval. A tool without a rule may be a search.
    * So is any unfinished tool with such a step in doubt, or its second call would repeat what precedes that step.
      If that step has its result, a step `rest_of` the tool stands for the doubt.
    * Arguments do not count, since a model may word the same request differently.
    * A step of the running turn counts once a step around it has ended. Until then a replay may return to it, or its
      tool has caught the error and continues with the next invoice.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.agents.replay.history import decode_traits
from participant.agents.steps.spec import NO_SPEC, spec_of
from participant.effects.entries import Kind, State, plain_name, shown_call, step_around

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from participant.agents.steps.rules import StepCall
    from participant.effects.entries import Entry

_REST_OF: Final = "rest of "


class Unsettled(Exception):
    """A step was not started. This is no `NotDone` or `StepFailed`, after which a program may pay in another way."""


def rest_of(step_name: str) -> str:
    """The name of the step that stands for the missing rest of a tool or a node."""
    return _REST_OF + plain_name(step_name)


def is_open_effect(entry: Entry) -> bool:
    """Whether an entry is a side effect without an outcome."""
    if entry.kind is not Kind.STEP or entry.state is not State.CLAIMED:
        return False
    return not (entry.traits and decode_traits(entry.traits).harmless)


def own_effects_in(tool_id: str, entries: Collection[Entry]) -> Iterator[Entry]:
    """Yield the side effects among a tool's steps. The tool calls of a nested run answer for themselves."""
    for entry in entries:
        if entry.kind is Kind.STEP and entry.traits and tool_id and step_around(entry.name) == tool_id:
            traits = decode_traits(entry.traits)
            if not (traits.harmless or traits.tool_call_id):
                yield entry


def is_declared_effect(call: StepCall) -> bool:
    """Whether the program has said that this step must not happen twice."""
    spec = spec_of(call.function)
    if not spec.is_programs_own:
        return spec.is_declared_effect
    # A hook is in no step. It may be a guardrail, which every message has to pass.
    if call.harmless or not step_around(call.name) or call.name.startswith(_REST_OF):
        return False
    return spec is NO_SPEC or call.resolve is None  # a `once` function with the rule ``tell`` leaves it to the model


def obstacles(call: StepCall, open_effects: Collection[Entry]) -> Iterator[Entry]:
    """Yield a chat's open side effects that keep this step from starting, unless their turn returns to them."""
    name = plain_name(call.name)
    namesakes = [entry for entry in open_effects if plain_name(entry.name) == name]
    if spec_of(call.function).is_tool:
        for tool in namesakes:
            yield from own_effects_in(tool.token, open_effects)
        yield from (entry for entry in open_effects if plain_name(entry.name) == rest_of(name))
    if is_declared_effect(call):
        yield from namesakes


def refusal(call: StepCall, obstacle: Entry) -> Unsettled:
    """The error for a step that does not start. A model or a caller reads it."""
    return Unsettled(
        f"`{plain_name(call.name)}` was not started, because an earlier request is unsettled: "
        f"{shown_call(obstacle.name, obstacle.shown)} may or may not have happened. Do not try another way. "
        f"An operator must check that, run `cleancut steps settle {obstacle.token}`, and book the outcome by hand"
    )
