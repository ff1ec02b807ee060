"""Decides which unknown fields a program may drop when it decodes a message or a result. No I/O.

An unknown field *looks renamed* if its record also lacks a field that the class has. The program would then act on a
default in place of the real value, so it is always refused. Any other unknown field of a result is merely not used. But
a message's sender may rely on its field, so that is dropped only if an earlier version of the receiver had it.

A result that lacks a field is refused if the field's default would differ at each read.
"""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Final

from participant.state.encoding.ambiguity import read_by
from participant.state.encoding.fresh_defaults import describe_fresh_default
from participant.state.fields import TURN_CONTEXT
from protocol import checks

if TYPE_CHECKING:
    from collections.abc import Container, Sequence

    from participant.state.encoding.schema import Schema
    from participant.state.encoding.unknown_fields import UnknownField

_UNAMBIGUOUS: Final = nullcontext()


def check_message(unknown: Sequence[UnknownField], removed: Container[str]) -> None:
    """Raise `ValueError` unless all these fields were `removed` from the message's class, with no replacement."""
    refuse_renamed(unknown)
    for field in unknown:
        if field.name not in removed:
            raise ValueError(f"its field {field.shown} would be dropped. Add it to the receiver's class, and retry")


def refuse_renamed(unknown: Sequence[UnknownField]) -> None:
    """Raise `ValueError` if one of these fields looks renamed."""
    problem = _describe_rename(unknown)
    if problem:
        raise ValueError(problem)


def check_result(unknown: Sequence[UnknownField]) -> None:
    """Fail the running turn if one of these fields looks renamed."""
    context: Any = TURN_CONTEXT.get()
    problem = _describe_rename(unknown)
    # A read-only handler's context has no turn to fail.
    report = getattr(context, "report_mistake", None)
    if problem and report is not None:
        report(checks.DROPPED_FIELD, f"a result does not fit its class: {problem}")


def read_outcome(schema: Schema, data: bytes, *, is_message: bool = True) -> Any:  # noqa: ANN401 - the schema's type
    """Decode a reply or an answer, or else a step's result. A workflow has its own rules for these."""
    context = TURN_CONTEXT.get()
    run = getattr(context, "run", None)
    with read_by(context) if schema.may_be_ambiguous else _UNAMBIGUOUS:
        if run is None or run.receiver is None:
            return schema.read(data, check=check_result)
        return run.receiver.read_outcome(schema, data, is_message=is_message)


def read_reply(schema: Schema, data: bytes, *, for_client: bool) -> Any:  # noqa: ANN401 - as above
    """Like `read_stored_result`. A client has no turn to fail, so a refusal raises `ValueError` there."""
    if not for_client:
        return read_stored_result(schema, data, is_message=True)
    value = schema.read(data, check=refuse_renamed)
    if problem := describe_fresh_default(schema, data, value):
        raise ValueError(checks.FRESH_DEFAULT.describe(problem))
    return value


def read_stored_result(schema: Schema, data: bytes, *, is_message: bool) -> Any:  # noqa: ANN401 - as above
    """Like `read_outcome`, but fail the running turn if a replay would get another value."""
    value = read_outcome(schema, data, is_message=is_message)
    if schema.plain is None and (problem := describe_fresh_default(schema, data, value)):
        context: Any = TURN_CONTEXT.get()
        # An adapter records a library's classes, which the program cannot correct.
        if hasattr(context, "report_mistake") and not context.is_conversation:
            context.report_mistake(checks.FRESH_DEFAULT, problem)
    return value


def read_answer(schema: Schema, data: bytes) -> Any:  # noqa: ANN401 - as above
    """Like `read_stored_result` after a deploy. Otherwise an answer may lack a field because its sender left it out."""
    run = getattr(TURN_CONTEXT.get(), "run", None)
    if run is not None and schema.has_records and run.records.has_other_code:
        return read_stored_result(schema, data, is_message=True)
    return read_outcome(schema, data)


def _describe_rename(unknown: Sequence[UnknownField]) -> str:
    for field in unknown:
        if field.left_out:
            return (
                f"its field {field.shown} would be dropped, and it lacks {min(field.left_out)}, which looks like a "
                "rename. Declare the old name with @saved_as, and retry"
            )
    return ""
