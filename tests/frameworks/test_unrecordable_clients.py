"""A model request over gRPC or a WebSocket fails a strict turn before it is sent, unless it is in a step."""

import asyncio
import json
import subprocess
import sys

import aiohttp
import openai
import pytest
from websockets.asyncio.server import serve

from cleancut import Agent, CallFailed, Participant, Say, handler
from cleancut.adapters import model_step, watch_model_calls
from cleancut.adapters.recording.requests import is_model_message, is_model_rpc

GEMINI = "/google.ai.generativelanguage.v1beta.GenerativeService"


async def run_in_turn(body, folder, *, strict=True):
    class Desk(Agent, kind="desk"):
        @handler
        async def on_say(self, ctx, say: Say) -> None:
            await body()

    watch_model_calls()
    async with Participant(hosts=[Desk], folder=folder, strict=strict) as host:
        await host.call("desk/ann", Say("go"), timeout=60)


async def async_client(url):
    async with (
        openai.AsyncOpenAI(api_key="dummy", websocket_base_url=url) as client,
        client.responses.connect() as link,
    ):
        await link.send({"type": "response.create", "model": "any", "input": "hi"})
        await link.recv_bytes()


async def blocking_client(url):
    def request():
        with (
            openai.OpenAI(api_key="dummy", websocket_base_url=url) as client,
            client.realtime.connect(model="any") as link,
        ):
            link.response.create()
            link.recv_bytes()

    await asyncio.to_thread(request)


async def aiohttp_client(url):
    async with aiohttp.ClientSession() as session, session.ws_connect(url) as link:
        await link.send_json({"clientContent": {"turns": []}})
        await link.receive()


@pytest.mark.parametrize("client", [async_client, blocking_client, aiohttp_client])
async def test_a_websocket_request_needs_a_step_under_strict(client, tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    received = []

    async def answer(connection):
        async for message in connection:
            received.append(message)
            await connection.send("{}")

    async with serve(answer, "127.0.0.1", 0) as server:
        url = f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with pytest.raises(CallFailed, match=r"over a WebSocket.*in a model_step"):
            await run_in_turn(lambda: client(url), tmp_path / "refused")
        assert not received
        await run_in_turn(lambda: model_step(lambda: client(url)), tmp_path / "step")
        await run_in_turn(lambda: client(url), tmp_path / "lenient", strict=False)
        await client(url)
    assert len(received) == 3


def test_a_grpc_request_needs_a_step_under_strict(tmp_path):
    # A separate process, because gRPC's threads and fork handlers would stay for later tests.
    command = [sys.executable, "-m", "tests.frameworks.grpc_program", tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
    outcomes = json.loads(done.stdout)
    assert outcomes.pop("not a model") == {"refused": False, "sent": 2}
    assert outcomes.keys() == {"blocking", "with_call", "future", "stream", "async", "async stream"}
    for call, outcome in outcomes.items():
        assert outcome == {"refused": True, "sent": 1}, call


@pytest.mark.parametrize(
    ("method", "expected"),
    [
        (f"{GEMINI}/StreamGenerateContent", True),
        (f"{GEMINI}/BatchEmbedContents", True),
        (f"{GEMINI}/CountTokens", False),
        ("/google.cloud.aiplatform.v1.PredictionService/Predict", True),
        ("/google.cloud.aiplatform.v1.JobService/GetBatchPredictionJob", False),
        ("/xai_api.Chat/GetCompletionChunk", True),
        ("/xai_api.Models/ListEmbeddingModels", False),
        ("/shop.Invoices/GenerateContent", False),
    ],
)
def test_only_methods_that_run_a_model_count(method, expected):
    assert is_model_rpc(method) is expected


@pytest.mark.parametrize("message", [b"", b"\xff", b"{", b"[]", b'{"type": []}', b'{"type": "join", "model": "T"}'])
def test_other_websocket_messages_do_not_count(message):
    assert not is_model_message(message)
