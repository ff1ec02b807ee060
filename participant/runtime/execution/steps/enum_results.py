"""Fails the turns that get a step's result in which an enum has lost its class.

The step has taken effect, so its result is recorded all the same, with a note. The note fails each attempt until the
code or the declared type changes. A retry then decodes the record as the new type, and does not call the step again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from blake3 import blake3

from participant.agents.steps.results import encode_with_enums
from participant.agents.steps.rules import StepCall, encode_result
from participant.agents.steps.spec import spec_of
from participant.state.encoding.json_schema import json_schema
from participant.state.encoding.untyped_enums import UntypedEnum, refusing_enums
from protocol import checks
from protocol.epochs.journal import LOST_ENUM, note_in
from protocol.limits import STEP_RESULT_BYTES_MAX

if TYPE_CHECKING:
    from participant.agents.context import Context

_NOTE_CHARS_MAX: Final = 200


def encode_with_note(context: Context, call: StepCall, value: object) -> tuple[bytes, str]:
    """Encode a result as `encode_result` does. Also return the note for its record, or ""."""
    note = ""
    agent = context.host.id
    spec = spec_of(call.function)
    if spec.wrapped_call is not None:  # a `once` function is the program's own, but its annotation is not used
        data = encode_with_enums(value, agent, call.name)
        if data is not None and len(data) <= STEP_RESULT_BYTES_MAX:
            return data, note
    # An adapter records a library's values, which the program cannot change.
    if call.result.may_hold_any and spec.is_programs_own:
        try:
            with refusing_enums():
                return encode_result(call.result, value, agent, call.name, call.codec), ""
        except UntypedEnum as error:
            part = " ".join(f"{error.type_name} in {error.path}".split())
            note = _prefix(context, call) + part[:_NOTE_CHARS_MAX]
    return encode_result(call.result, value, agent, call.name, call.codec), note


def refuse_lost_enum(context: Context, call: StepCall, notes: str) -> None:
    """Fail the turn if the running code has written such a note."""
    if not context.closed and (part := note_in(notes, _prefix(context, call))):
        remedy = "Declare its type in the function's return annotation"
        if spec_of(call.function).wrapped_call is not None:
            remedy = "Define its class at module level, and declare that type for a record's field"
        mistake = (
            f"agent {context.self_id}: the {part} is under Any, so it would come back as its plain value. "
            f"{remedy}, or return its .value"
        )
        if not context.waives(checks.UNTYPED_ENUM, mistake):
            retry = "Then retry: the step's result is recorded, and it will not run again"
            raise context.fail_turn(checks.UNTYPED_ENUM.describe(f"{mistake}. {retry}"))


def _prefix(context: Context, call: StepCall) -> str:
    assert context.run is not None, "a step was started"
    # A code version does not cover annotations.
    declared = blake3(f"{call.result.shown} {json_schema(call.result)}".encode()).hexdigest(length=4)
    return f"{LOST_ENUM}{context.run.records.code_version_of(call)}-{declared}: "
