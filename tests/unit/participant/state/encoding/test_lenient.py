"""Where plain data is what the reader takes, a value that is equal to it is not refused for its type."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass
from typing import Any

import pydantic
import pytest

from participant.agents.agent import Agent
from participant.agents.messaging.messages import encode_payload
from participant.agents.steps.rules import encode_result
from participant.state.encoding.schema import Schema
from protocol.epochs.contents import decode_value
from protocol.errors import Unsavable


class Receipt(pydantic.BaseModel):
    answer: dict[str, Any]


VALUES = [[Counter("aab")], {"of": defaultdict(list, a=[1])}]


@pytest.mark.parametrize("value", VALUES, ids=repr)
def test_step_results_and_outputs_fall_back_to_plain_data_with_a_warning(value, caplog):
    with pytest.raises(Unsavable):
        Schema(Any).encode(value, "a/b", "x")
    for data in (encode_result(Schema(Any), value, "a/b", "charge"), encode_payload(value, "a/c")):
        copy = decode_value(data, "x")
        assert copy == value
        assert type(copy) in {str, dict, list}
    assert "result of charge" in caplog.text
    assert "agent a/c: output" in caplog.text


def test_a_step_result_with_a_lossy_field_is_saved_with_a_warning(caplog):
    receipt = Receipt(answer={"ids": (1, 2)})
    schema = Schema(Receipt)
    assert schema.decode(encode_result(schema, receipt, "a/b", "pay")).answer == {"ids": [1, 2]}
    assert "result of pay.answer.ids of type tuple" in caplog.text


def test_lenient_encoding_also_refuses_unequal_values():
    for value in ((1, 2), {"x": {1}}, object(), {"f": print}):
        with pytest.raises(Unsavable):
            encode_payload(value, "a/b")


@dataclass(frozen=True)
class Word:
    text: str


def test_captured_counter_round_trips():
    class Words(Agent, kind="words"):
        def __init__(self, name: str) -> None:
            super().__init__(name)
            self.seen: Counter[str] = Counter()

        def capture(self) -> dict[str, Any]:
            return {"seen": self.seen}

        def restore(self, state: dict[str, Any]) -> None:
            self.seen = Counter(state["seen"])

    agent = Words("a")
    agent.seen["tea"] += 1
    cell = agent._cc_state.cells["capture"]
    other = Words("b")
    other._cc_state.cells["capture"].load([cell.capture_now()], b"", None)
    assert other.seen == Counter({"tea": 1})
