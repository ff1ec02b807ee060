"""A local model server may have another port after a restart. ``test_adoption.py`` has the records of 0.8.0."""

from datetime import UTC, datetime

import httpx
import pytest

from cleancut import record_model_calls
from cleancut.adapters.recording.requests import model_request
from cleancut.adapters.unrecorded import RECORDS_REQUESTS
from cleancut.testing import StandInModel
from tests.support.redeployed import redeployed

WEATHER = {"type": "function", "function": {"name": "weather"}}
NEWS = {"type": "function", "function": {"name": "news"}}


@pytest.fixture(autouse=True)
def _recording():
    was_recording = RECORDS_REQUESTS.is_set()
    record_model_calls()
    yield
    if not was_recording:
        RECORDS_REQUESTS.clear()


def asking(model, text, **more):
    async def body(ctx, agent):
        request = {"model": "any", "messages": [{"role": "user", "content": text}], **more}
        async with httpx.AsyncClient(trust_env=False) as client:
            response = await client.post(f"{model.url}/v1/chat/completions", json=request)
        return response.json()["choices"][0]["message"]["content"]

    return body


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ({"text": "Write to Ann."}, {"text": "Write to Ann."}, "recorded"),
        ({"text": "About order A1234567."}, {"text": "About order A1234567."}, "recorded"),
        ({"text": "Hello", "tools": [WEATHER]}, {"text": "Hello", "tools": [WEATHER, NEWS]}, "recorded"),
        ({"text": "About order A1234567."}, {"text": "About order B7654321."}, "new"),
    ],
    ids=["plain", "same id", "added tool", "another id"],
)
async def test_only_another_request_is_sent_to_the_new_port(tmp_path, first, second, expected):
    with StandInModel(lambda _: "recorded") as old, StandInModel(lambda _: "new") as new:
        async with redeployed(tmp_path, asking(old, **first), asking(new, **second)) as turn:
            assert await turn.result() == expected


@pytest.mark.parametrize(
    ("url", "text", "expected"),
    [
        ("http://127.0.0.1:8000", "Pay 17 euros.", True),
        ("http://127.0.0.1:8000", "About order A1234567.", False),
        ("http://127.0.0.1:8000", "Book the room for 10:00:00.", False),
        ("http://127.0.0.1", "Pay 17 euros.", False),
    ],
)
def test_an_old_record_serves_only_a_request_without_ids_and_times(url, text, expected):
    request = model_request(f"{url}/v1/chat/completions", f'{{"messages": ["{text}"]}}'.encode(), datetime.now(UTC))
    assert request.may_differ_only_in_port is expected
