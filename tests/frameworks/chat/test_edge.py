"""The errors of a model inside a run and at its edge, with the real clients."""

import asyncio
import logging
import secrets
import time
from contextlib import asynccontextmanager, nullcontext, suppress

import aiohttp
import anthropic
import httpx
import openai
import pytest
from aiohttp import web

from cleancut import Agent, Backoff, Context, Participant, Rejected, Restarted, Retry, Say, current, handler
from cleancut.adapters import model_step, model_step_blocking, refusal, verdict
from cleancut.adapters.failures import failure_of
from participant.agents.failures.retry_after import retry_after_ns

KEY = "dummy" + secrets.token_hex(12)
HELLO = [{"role": "user", "content": "Hi"}]


class Limit(Exception):
    """Stands for a framework's limit of calls."""


class Server:
    """Gives its answers in turn, and then the last one for ever."""

    def __init__(self):
        self.answers = []
        self.times = []
        self.url = ""

    async def answer(self, _request):
        self.times.append(time.monotonic())
        status, body, *headers = self.answers.pop(0) if self.answers[1:] else self.answers[0]
        if isinstance(body, str):
            return web.Response(status=status, text=body, content_type="text/event-stream")
        return web.json_response(body, status=status, headers=dict(*headers))

    async def openai(self):
        async with openai.AsyncOpenAI(base_url=self.url, api_key=KEY, max_retries=0, http_client=self.http()) as client:
            async for _ in await client.chat.completions.create(model="m", messages=HELLO, stream=True):
                current().stream("a word")
        return "answer"

    async def anthropic(self):
        async with anthropic.AsyncAnthropic(
            base_url=self.url, api_key=KEY, max_retries=0, http_client=self.http()
        ) as client:
            async for _ in await client.messages.create(model="m", max_tokens=1, messages=HELLO, stream=True):
                pass

    def http(self):
        return openai.DefaultAsyncHttpxClient(verify=False)  # to load certificates takes longer than the test

    async def httpx(self):
        async with httpx.AsyncClient(verify=False) as client:
            (await client.post(self.url, params={"key": KEY})).raise_for_status()

    async def aiohttp(self):
        async with aiohttp.ClientSession(raise_for_status=True, headers={"x-api-key": KEY}) as client:
            await client.post(self.url, params={"key": KEY})


@pytest.fixture
async def server():
    app = web.Application()
    made = Server()
    app.router.add_post("/{path:.*}", made.answer)
    await (runner := web.AppRunner(app, access_log=None)).setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    made.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
    yield made
    await runner.cleanup()


def error(status, message="no", *headers, **more):
    return status, {"error": {"message": message, **more}}, *headers


FINE = (200, "data: [DONE]\n\n")
WORD = 'data: {"choices": []}\n\n'


@asynccontextmanager
async def desk(folder, run, attempts=5):
    class Desk(Agent, kind="desk"):
        failure = Retry(attempts=attempts, backoff=Backoff(first=0))

        @handler
        async def on_say(self, ctx: Context, say: Say) -> object:
            try:
                return await run(ctx)
            except Exception as raised:
                if (told := verdict(raised, lasting=(Limit,))) is None:
                    raise
                raise told from raised

    async with Participant(hosts=[Desk], folder=folder) as host:
        yield host


@pytest.mark.parametrize(
    ("client", "answer", "sort", "seconds"),
    [
        ("openai", error(409), "outage", 0),
        ("openai", error(429, "no", {"Retry-After": "20"}), "outage", 20),
        ("openai", error(429, "no", {"Retry-After": "20", "retry-after-ms": "1500"}), "outage", 1.5),
        ("openai", error(429, "no", {"Retry-After": "inf"}), "outage", 3600),
        ("openai", error(429, "no", {"Retry-After": "soon"}), "outage", 0),
        ("openai", error(429, details=[{"retryDelay": "7s"}]), "outage", 7),
        ("openai", error(429, code="insufficient_quota"), "account", 0),
        ("openai", error(400, "no", {"x-should-retry": "true"}), "outage", 0),
        ("openai", (200, 'data: {"error": {"message": "gone"}}\n\n'), "outage", 0),
        ("openai", (200, 'data: {"error": {"code": "context_length_exceeded"}}\n\n'), "refusal", 0),
        ("anthropic", error(400, "Your credit balance is too low"), "account", 0),
        ("anthropic", (200, 'event: error\ndata: {"error": {"type": "overloaded_error"}}\n\n'), "outage", 0),
        ("httpx", error(400, "API key expired"), "account", 0),
        ("httpx", error(404), "refusal", 0),
        (
            "aiohttp",
            error(503, "no", {"Date": "Sun, 06 Nov 1994 08:49:37 GMT", "Retry-After": "Sun, 06 Nov 1994 08:50:00 GMT"}),
            "outage",
            23,
        ),
    ],
)
async def test_an_error_reports_whether_it_is_transient_and_when_to_retry(server, client, answer, sort, seconds):
    server.answers = [answer]
    with pytest.raises(Exception) as caught:  # noqa: PT011 - each client has its own
        await getattr(server, client)()
    assert failure_of(caught.value).sort == sort
    assert retry_after_ns(caught.value) == seconds * 1e9


def test_a_key_is_found_behind_the_response_or_in_the_environment(monkeypatch):
    monkeypatch.setenv("OTHER_API_KEY", "dummy-of-the-environment")
    raised = Exception(f"{KEY}, dummy-of-the-environment")
    raised.response = httpx.Response(401, request=httpx.Request("POST", "/", headers={"x-goog-api-key": KEY}))
    assert str(refusal(raised)).endswith("401: [hidden], [hidden]")


def test_botocore_has_its_status_and_headers_in_a_dict():
    raised = Exception("An error occurred (ValidationException)")
    raised.response = {"ResponseMetadata": {"HTTPStatusCode": 400, "HTTPHeaders": {"retry-after": "2"}}}
    assert failure_of(raised) == ("refusal", 400)
    assert retry_after_ns(raised) == 2e9


async def test_a_run_gets_the_clients_own_error_at_once_and_again_when_it_is_replayed(tmp_path, server):
    server.answers = [error(503), error(400), FINE]
    seen = []

    async def run(ctx):
        for _ in range(3):
            try:
                answer = await model_step(server.openai, retry=None)
            except openai.APIStatusError as raised:
                seen.append((type(raised), raised.status_code))
        if ctx.attempt == 1:
            raise ConnectionError
        return answer

    async with desk(tmp_path, run) as host:
        assert await host.call("desk/ann", "go") == "answer"
    assert seen == [(openai.InternalServerError, 503), (openai.BadRequestError, 400)] * 2
    assert len(server.times) == 3


@pytest.mark.thorough
async def test_a_recorded_refusal_comes_to_a_run_as_the_clients_error(tmp_path, server):
    server.answers = [error(400)]

    async def run(ctx):
        if ctx.attempt == 1:
            with suppress(Rejected):
                await model_step(server.openai)
            raise ConnectionError
        with pytest.raises(openai.BadRequestError):
            await model_step(server.openai, retry=None)

    async with desk(tmp_path, run) as host:
        await host.call("desk/ann", "go")
    assert len(server.times) == 1


@pytest.mark.parametrize("retry", [None, Retry(backoff=Backoff(first=0))])
async def test_retry_waits_for_the_delay_that_the_server_requests(tmp_path, server, retry):
    server.answers = [error(429, "no", {"retry-after-ms": "300"}), FINE]
    async with desk(tmp_path, lambda ctx: model_step(server.openai, retry=retry)) as host:
        assert await host.call("desk/ann", "go") == "answer"
    assert server.times[1] - server.times[0] >= 0.3


@pytest.mark.thorough(but=["None"])
@pytest.mark.parametrize("retry", [None, Retry()])
async def test_expired_api_key_is_reported_to_the_caller_and_consumes_no_other_input(tmp_path, server, retry):
    server.answers = [error(401), error(401), error(402), FINE]
    done = asyncio.Event()

    async def run(ctx):
        await model_step(server.openai, retry=retry)
        done.set()

    async with desk(tmp_path, run) as host:
        with pytest.raises(Rejected) as caught:
            await host.call("desk/ann", "go")
        assert caught.value.status == 401
        assert len(server.times) == 1
        await host.ingest("desk/ann", Say("go"), token="one")
        await asyncio.wait_for(done.wait(), 20)


@pytest.mark.thorough(but=["raised0-False-1", "raised3-False-2", "raised5-True-None"])
@pytest.mark.parametrize(
    ("raised", "in_request", "attempts"),
    [
        (Limit(), False, 1),
        (ExceptionGroup("tasks", [Limit()]), False, 1),
        (Limit(), True, 2),
        (KeyError("a bug"), False, 2),
        (ConnectionResetError(), False, None),
        (type("ModelBehaviorError", (Limit,), {})(), True, None),
    ],
)
async def test_a_permanent_error_reaches_the_caller(tmp_path, raised, in_request, attempts):
    made = []

    def fail():
        if len(made) < 4:
            raise raised

    async def run(ctx):
        made.append(ctx.attempt)
        return await asyncio.to_thread(model_step_blocking, fail, retry=None) if in_request else fail()

    async with desk(tmp_path, run) as host:
        with pytest.raises(Rejected, match=r"^(Limit|KeyError)") if attempts else nullcontext():
            await host.call("desk/ann", "go")
    assert len(made) == (attempts or 4)


async def test_listeners_discard_a_broken_answer_before_the_fallback(tmp_path, server):
    server.answers = [(200, WORD + 'data: {"error": {"message": "gone"}}\n\n')]
    heard = asyncio.Event()

    async def broken():
        try:
            return await server.openai()
        finally:
            await heard.wait()

    async def run(ctx):
        with suppress(openai.APIError):
            await model_step(broken, retry=None)
        ctx.stream("the fallback")

    items = []
    async with desk(tmp_path, run) as host:
        async for item in host.stream("desk/ann", "go"):
            items.append(Restarted if isinstance(item, Restarted) else item)
            heard.set()
    assert items == ["a word", Restarted, "the fallback"]


@pytest.mark.thorough(but=["httpx"])
@pytest.mark.parametrize("client", ["openai", "anthropic", "httpx", "aiohttp"])
async def test_no_key_reaches_a_caller_a_file_or_the_log(tmp_path, server, caplog, client):
    caplog.set_level(logging.INFO, "cleancut")
    said = f"Incorrect API key provided: {KEY[:12]}{'*' * 9}{KEY[-4:]}, that is {KEY}"
    server.answers = [error(500, said), error(500, said), error(401, said)]
    seen = []

    async def run(ctx):
        if ctx.attempt == 1:
            try:
                await model_step(getattr(server, client), retry=None)
            except Exception as raised:  # noqa: BLE001 - each client has its own
                seen.append(repr(raised))
            await ctx.step(time.time, repeatable=True)
        await model_step(getattr(server, client), about=1, retry=None)

    async with desk(tmp_path, run) as host:
        with pytest.raises(Rejected, match="status 401") as caught:
            await host.call("desk/ann", "go")
    files = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()).decode("latin-1")
    for text in (str(caught.value), seen[0], caplog.text, files):
        assert KEY[:12] not in text
        assert "hidden" in text


@pytest.mark.thorough
async def test_rejection_redacts_a_quoted_api_key_but_keeps_its_link(tmp_path, server):
    server.answers = [error(400)]
    link = "log in at /login?token=yours"

    async def request():
        try:
            await server.httpx()
        except httpx.HTTPError as raised:
            raise Rejected(str(raised)) from None

    async def run(ctx):
        if ctx.self_id == "desk/ann":
            await model_step(request)
        raise Rejected(link)

    async with desk(tmp_path, run) as host:
        ann, bob = await asyncio.gather(
            *(host.call(f"desk/{customer}", "go") for customer in ("ann", "bob")), return_exceptions=True
        )
    assert "key=[hidden]" in str(ann)
    assert str(bob) == link


async def test_a_key_in_an_error_from_outside_of_a_models_step_does_not_reach_the_caller(tmp_path):
    class Search(Agent, kind="search"):
        @handler
        async def on_say(self, ctx: Context, say: Say) -> None:
            error = LookupError("no result for https://search.example/v1?key=AIzaSyNoRealKey0123456789")
            raise verdict(error, lasting=(LookupError,)) or error

    async with Participant(hosts=[Search], folder=tmp_path) as host:
        with pytest.raises(Rejected, match="no result for") as told:
            await host.call("search/ann", "tea")
    assert "NoRealKey" not in str(told.value)
