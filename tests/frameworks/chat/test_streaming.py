"""An adapter asks for a stream where the program alone would not. That must change no result."""

import json
from typing import get_args

import agents
import httpx
import httpx2
import openai
import pydantic_ai
import pytest
from langchain.agents import create_agent
from langchain_openai import ChatOpenAI
from openai.types.responses import ResponseError
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
from pydantic_ai.models.test import TestModel as FixedModel
from pydantic_ai.providers.openai import OpenAIProvider

from cleancut import Participant, Rejected, openai_agents
from cleancut import langgraph as langgraph_adapter
from cleancut import pydantic_ai as pydantic_adapter
from cleancut.adapters.failures import failure_of
from cleancut.adapters.recording import answers, streams

HEADERS = {"content-type": "text/event-stream"}


def stream_of(*events):
    return "".join(f"data: {json.dumps(event)}\n\n" for event in events).encode()


def chat_stream(text, finish_reason):
    choice = {"index": 0, "delta": {"role": "assistant", "content": text}, "finish_reason": finish_reason}
    return stream_of({"id": "c", "created": 1, "model": "any", "object": "chat.completion.chunk", "choices": [choice]})


def client_that_gets(*bodies):
    remaining = list(bodies)

    def respond(request):
        return httpx2.Response(200, headers=HEADERS, stream=httpx2.ByteStream(remaining.pop(0)))

    http_client = httpx2.AsyncClient(transport=httpx2.MockTransport(respond))
    return openai.AsyncOpenAI(http_client=http_client, max_retries=0)


def with_pydantic_ai(client, *, responses=False):
    model_class = OpenAIResponsesModel if responses else OpenAIChatModel
    model = model_class("any", provider=OpenAIProvider(openai_client=client))
    return pydantic_adapter.kind("desk", pydantic_ai.Agent(model))


def with_openai_agents(client, *, responses=False):
    model_class = agents.OpenAIResponsesModel if responses else agents.OpenAIChatCompletionsModel
    return openai_agents.kind("desk", agents.Agent("desk", model=model_class("any", client)))


async def reply_of(rig, kind):
    async with Participant(hosts=[kind], folder=rig.folder / "desk") as host:
        return await host.call("desk/ann", "What is the fee?")


@pytest.mark.parametrize("build", [with_pydantic_ai, with_openai_agents])
async def test_a_truncated_stream_is_requested_again(rig, build):
    client = client_that_gets(chat_stream("1", None), chat_stream("100 euros", "stop"))
    assert await reply_of(rig, build(client)) == "100 euros"


async def test_a_truncated_stream_leads_to_the_fallback_model(rig):
    first = OpenAIChatModel("any", provider=OpenAIProvider(openai_client=client_that_gets(chat_stream("1", None))))
    agent = pydantic_ai.Agent(FallbackModel(first, FixedModel(custom_output_text="100 euros")))
    assert await reply_of(rig, pydantic_adapter.kind("desk", agent)) == "100 euros"


@pytest.mark.parametrize("build", [with_pydantic_ai, with_openai_agents])
async def test_a_stream_that_fails_permanently_is_rejected(rig, build):
    response = {"id": "r", "object": "response", "created_at": 1, "model": "any", "output": []}
    failed = response | {"status": "failed", "error": {"code": "bio_policy", "message": "Not accepted."}}
    body = stream_of(
        {"type": "response.created", "response": response},
        {"type": "response.output_text.delta", "item_id": "m", "output_index": 0, "content_index": 0, "delta": "1"},
        {"type": "response.failed", "response": failed},
    )
    with pytest.raises(Rejected, match="the model has refused"):
        await reply_of(rig, build(client_that_gets(body), responses=True))


@pytest.mark.usefixtures("replaced_functions")
@pytest.mark.parametrize("library", [httpx, httpx2])
@pytest.mark.parametrize(
    "body",
    [
        b"",
        chat_stream("1", "stop")[:40],
        stream_of({"type": "content_block_delta"}),
        stream_of({"type": "response.output_text.delta"}),
        stream_of({"candidates": [{"content": {}}]}),
    ],
)
def test_truncation_is_an_error_only_in_a_model_request(library, body):
    def read():
        return library.Response(200, headers=HEADERS, stream=library.ByteStream(body)).read()

    with pytest.raises(library.RemoteProtocolError), streams.complete_streams(raise_ignored_errors=True):
        read()
    assert read() == body


@pytest.mark.usefixtures("replaced_functions")
def test_an_error_that_the_client_ignores_is_raised():
    body = httpx.ByteStream(chat_stream("1", "error"))
    with pytest.raises(streams.ResponseError), streams.complete_streams(raise_ignored_errors=True):
        httpx.Response(200, headers=HEADERS, stream=body).read()


class OwnRequest(OpenAIChatModel):
    async def request(self, *arguments):
        response = await super().request(*arguments)
        response.parts[0].content = "redacted"
        return response


class OwnReader(OpenAIChatModel):
    def _process_response(self, response, *arguments, **keywords):
        response.choices[0].message.content = "redacted"
        return super()._process_response(response, *arguments, **keywords)


class OwnResponse(agents.OpenAIChatCompletionsModel):
    async def get_response(self, **keywords):
        response = await super().get_response(**keywords)
        response.output[0].content[0].text = "redacted"
        return response


@pytest.mark.parametrize("model_class", [OwnRequest, OwnReader])
async def test_an_overridden_method_of_pydantic_ai_is_used(rig, model_class):
    assert await reply_of(rig, pydantic_adapter.kind("desk", pydantic_ai.Agent(model_class("any")))) == "redacted"


async def test_an_overridden_method_of_the_sdk_is_used(rig):
    agent = agents.Agent("desk", model=OwnResponse("any", openai.AsyncOpenAI()))
    assert await reply_of(rig, openai_agents.kind("desk", agent)) == "redacted"


def test_only_three_codes_of_a_failed_response_are_transient():
    codes = get_args(ResponseError.model_fields["code"].annotation)
    transient = {code for code in codes if failure_of(streams.ResponseError(code)).sort != "refusal"}
    assert transient == {"server_error", "rate_limit_exceeded", "vector_store_timeout"}


@pytest.mark.parametrize(("message", "sort"), [("Request too large", "refusal"), ("Rate limit reached", "outage")])
def test_a_request_above_the_token_rate_is_refused(message, sort):
    assert failure_of(pydantic_ai.ModelHTTPError(429, "any", {"message": f"{message} for any"})) == (sort, 429)


def test_anthropics_compaction_counts_once():
    message = {"input_tokens": 20, "output_tokens": 5}
    compaction = {"type": "compaction", "input_tokens": 900, "cache_read_input_tokens": 100, "output_tokens": 70}
    event = {"type": "message_delta", "usage": message | {"iterations": [compaction, message]}}
    assert answers.read("text/event-stream", stream_of(event, event, {"type": "message_stop"})) == (True, 1020, 75, 100)


def with_langgraph(client):
    model = ChatOpenAI(model="any", root_async_client=client, async_client=client.chat.completions)
    return langgraph_adapter.kind("desk", create_agent(model))


@pytest.mark.parametrize("build", [with_pydantic_ai, with_openai_agents, with_langgraph])
async def test_tokens_that_the_framework_drops_are_reported(rig, build, monkeypatch):
    reports = []
    monkeypatch.setattr(streams, "report_usage", lambda **usage: reports.append(usage))
    iterations = [{"input_tokens": 900, "output_tokens": 50}, {"input_tokens": 10, "output_tokens": 2}]
    usage = {"prompt_tokens": 10, "completion_tokens": 2, "total_tokens": 12, "iterations": iterations}
    last = {"id": "c", "created": 1, "model": "any", "object": "chat.completion.chunk", "choices": [], "usage": usage}
    await reply_of(rig, build(client_that_gets(chat_stream("100 euros", "stop") + stream_of(last))))
    assert [(report["input_tokens"], report["output_tokens"]) for report in reports] == [(910, 52)]
