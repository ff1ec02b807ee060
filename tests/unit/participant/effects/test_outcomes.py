"""A step's outcome is a stored code. Only records of earlier releases are read by their wording."""

import msgspec
import pytest
from msgspec.structs import astuple, replace

from participant.agents.steps.errors import encode_error
from participant.agents.steps.rules import StepFailed, finished_of
from participant.effects.documents import shown_effect
from participant.effects.entries import Entry, State, took_effect
from participant.effects.ledger import EffectLedger, Ended, Put
from protocol.epochs.journal import FinishedStep
from protocol.history.records import CALLED_AGAIN, Step
from tests.conformance.effect_entries import entry

LOST = "it was done, and its result was erased"
OLD_RECORDS = [
    ("failed", LOST, State.RESULT_LOST),
    ("expired", "withdrawn", State.WITHDRAWN),
    ("failed", "the reason was erased", State.FAILED),
    ("expired", "", State.EXPIRED),
]


def stored(record: msgspec.Struct, **fields: object) -> bytes:
    """Encode a record with other fields, without constructing it."""
    return msgspec.msgpack.encode(
        list((dict(zip(record.__struct_fields__, astuple(record), strict=True)) | fields).values())
    )


@pytest.mark.parametrize(("state", "reason", "outcome"), OLD_RECORDS)
def test_an_old_record_gets_its_code_wherever_it_is_read(state, reason, outcome):
    in_ledger = stored(entry(), state=state, reason=reason)
    assert msgspec.msgpack.decode(in_ledger, type=Entry).state is outcome

    in_epoch = stored(finished_of(replace(entry(), state=State.DONE)), state=state, reason=reason)
    assert msgspec.msgpack.decode(in_epoch, type=FinishedStep).state == outcome

    from_log = EffectLedger()
    from_log.apply(Put(entry()))
    from_log.apply(Ended(entry().token, State(state), b"", reason, 1, settled=False))
    assert from_log.entries[entry().token].state is outcome


@pytest.mark.parametrize("text", [LOST, "withdrawn", "wrote 00ff", "its last call was 00ff"])
def test_the_text_of_a_users_error_means_nothing(text):
    failed = replace(entry(), state=State.FAILED, result=encode_error(StepFailed(text)), reason=text)
    for record in (failed, finished_of(failed)):
        assert (record.state, record.notes, took_effect(record)) == (State.FAILED, "", False)


def test_a_lost_result_needs_no_wording():
    lost = replace(entry(), state=State.RESULT_LOST)
    assert took_effect(lost)
    assert took_effect(finished_of(lost))
    document = shown_effect(lost, "")
    assert (document["state"], document["outcome"]) == ("failed", "result-lost")


def test_only_an_old_history_record_is_harmless_by_its_wording():
    old = Step("step", "pay", 0, "failed", 0, 0, "", b"", f"ToolError: down{CALLED_AGAIN}")
    assert old.had_no_effect
    assert not replace(old, no_effect=False).had_no_effect
