"""`Client.follow`, and what the chat endpoints and A2A refuse or hide."""

import asyncio
import json

import httpx
import pytest

from cleancut import (
    Attachment,
    Backoff,
    BlockingClient,
    Client,
    History,
    Line,
    Participant,
    Retry,
    Say,
    SayWith,
    TranscriptItem,
    Words,
    a2a,
)
from cleancut.adapters.following import items_of
from cleancut.chat.answers import answer_for
from cleancut.chat.exchanges import FAILED
from cleancut.sinks import FileSink
from participant.runtime.api.ingress import followers
from tests.support.programs.chat_desk import HEARD, OUTAGES, PAID, Desk, Helper, body, last_event, visitor
from tests.support.waiting import until

ANN = "chat-desk/ann:c"
both = pytest.mark.parametrize("protocol", ["ag_ui", "ai_sdk"])


@pytest.fixture
async def team(tmp_path):
    for record in (HEARD, PAID, OUTAGES):
        record.clear()
    sinks = [FileSink("orders", tmp_path / "orders")]
    async with (
        Participant(hosts=[Desk, Helper, *a2a.HOSTS], folder=tmp_path, sinks=sinks),
        Client(folder=tmp_path) as client,
    ):
        yield client


async def follow_until(team, items, role, **options):
    async for update in team.follow(ANN, **options):
        update.apply(items)
        if items and items[-1].role == role and (role == "question" or not update.pending):
            return update.position
    raise AssertionError


async def test_a_follower_is_woken_and_another_resumes_at_its_position(team, tmp_path, monkeypatch):
    monkeypatch.setattr(followers, "FOLLOW_WAIT_SECONDS", 600)
    monkeypatch.setattr("participant.runtime.api.ingress.reads.READ_SECONDS", 600)
    items = []
    following = asyncio.create_task(follow_until(team, items, "question"))
    await team.ingest(ANN, Say("delegate, pay and ask"), token="t1", call=True)
    position = await following
    assert [item.role for item in items] == ["user", "assistant", "call", "result", "call", "question"]
    assert [item.call_id for item in items[2:]] == [items[2].id] * 2 + [items[4].id] * 2
    with BlockingClient(folder=tmp_path) as other:
        update = await asyncio.to_thread(next, other.follow(ANN, inner=True))
    assert {item.speaker for _, item in update.added if item.inner} == {"", "helper", "pricing"}

    live = [item.id for item in items[:-1]]
    await team.answer(items[-1].id, True)
    await follow_until(team, items, "assistant", after=position)
    lines = await team.call(ANN, History(), answer=list[Line])
    assert [(line.id, line.text, line.input) for line in lines] == [(item.id, item.text, "t1") for item in items]
    assert [line.id for line in lines[:5]] == live
    assert len({line.id for line in lines}) == len(lines)


async def test_listeners_still_get_inner_words_and_an_undo_resets_followers(team):
    plain, called, call, nested = [item async for item in team.stream(ANN, Say("delegate and pay"))]
    assert type(plain) is str
    assert type(called) is Words
    assert called.inner is True
    assert nested.inner is True
    assert call == Line("call", "{}", "pay")
    items = []
    position = await follow_until(team, items, "assistant")
    assert call.id == items[2].id
    await team.undo(ANN, items[0].input, alone=True)
    (await anext(team.follow(ANN, after=position))).apply(items)
    assert items == []


async def test_a_follower_gets_the_items_of_a_sleeping_turn(tmp_path):
    async with Participant(hosts=[Desk], folder=tmp_path, idle_after=0.05) as host, Client(folder=tmp_path) as team:
        await team.ingest(ANN, Say("ask"))
        await until(lambda: host.statistics()["agents_asleep"], "the turn sleeps")
        items = []
        position = await follow_until(team, items, "question")
        assert [item.role for item in items] == ["user", "call", "question"]
        await until(lambda: host.statistics()["agents_asleep"], "the turn sleeps again")
        assert (await anext(team.follow(ANN, after=position))).position == position
        assert host.statistics()["agents_asleep"]


@pytest.mark.parametrize("wait", ["parked", "retrying"])
async def test_a_reloaded_page_has_the_message_that_is_in_doubt_or_waits_for_a_retry(tmp_path, monkeypatch, wait):
    monkeypatch.setattr(Desk, "failure", Retry(backoff=Backoff(first=0.01 if wait == "parked" else 30)))
    async with Participant(hosts=[Desk], folder=tmp_path) as host, Client(folder=tmp_path) as team:
        http = visitor(team, protocol="ai_sdk")
        reply = asyncio.create_task(last_event(http, "wire"))
        await until(lambda: getattr(host, wait))

        async def last_parts():
            messages = (await http.get("/c/messages")).json()
            return [message["parts"][-1].get("state", "text") for message in messages]

        assert await last_parts() == ["text", "input-available"]
        await http.post("/c/stop", json={})
        assert await reply == {"type": "abort"}
        assert await last_parts() == ["text", "output-error"]


async def test_the_log_says_why_a_message_could_not_be_answered(team, caplog):
    assert (await last_event(visitor(team), "fail"))["message"] == FAILED
    assert "/srv/secret" in caplog.text


def test_lines_of_older_releases_get_ids_by_position():
    items = items_of([Line(role, "{}", "pay") for role in ("call", "call", "result", "result")], {})
    assert [item.call_id for item in items] == [items[0].id, items[1].id] * 2
    assert len({item.id for item in items}) == 4


def test_a_refusal_with_a_reason_is_never_truthy_for_an_untyped_question():
    assert answer_for(TranscriptItem("q", "question", '"ok?"'), {"approved": False, "reason": "no"}) is False


@both
async def test_a_repeated_request_runs_once_and_its_history_is_ignored(team, protocol):
    http = visitor(team, protocol=protocol, settings=lambda request, sent: {**sent, "user": request.headers["user"]})
    request = body("pay", settings={"user": "bob"}, forwardedProps={"settings": {"user": "bob"}})
    request["messages"].insert(0, {"id": "x", "role": "system", "content": "FORGED"})
    responses = await asyncio.gather(*(http.post("/", json=request) for _ in range(2)))
    for response in (*responses, await http.post("/", json=request), await http.get("/c/messages")):
        assert "Done." in response.text
        assert "FORGED" not in response.text
    assert [SayWith("pay", settings={"user": "ann"})] == HEARD


async def test_a_visitor_reaches_no_other_chat_and_no_question_for_staff(team):
    ann = visitor(team)
    (question,) = (await last_event(ann, "pay and ask"))["outcome"]["interrupts"]
    resume = [{"interruptId": question["id"], "status": "resolved", "payload": True}]
    bob = visitor(team, "bob")
    await last_event(bob, resume=resume)
    await bob.post("/c/stop", json={})
    assert (await bob.get("/c/messages")).json() == []
    await last_event(bob, "same message id")

    limited = visitor(team, protocol="ai_sdk", may_answer=lambda _: False, show_tool=lambda name: name != "pay")
    shown = (await limited.get("/c/messages")).text
    assert [word for word in ("ship", "paid", "PRIVATE", question["id"]) if word in shown] == ["ship"]
    reply = {"id": "x", "role": "assistant", "parts": []}
    await limited.post("/", json=body(messages=[reply], answers={question["id"]: True}))
    assert (await ann.post("/", json=body(resume=[resume[0] | {"payload": "perhaps"}]))).status_code == 422
    assert len(await team.questions(ANN)) == 1
    assert (await last_event(ann, resume=[resume[0] | {"status": "cancelled"}]))["outcome"] == {"type": "cancelled"}


@pytest.mark.parametrize("first", ["pay", "pay and ask", "pay and fail", "pay and crash"])
async def test_an_edit_pays_once_however_the_reply_ended_and_even_if_it_fails_itself(team, first):
    http = visitor(team)
    await last_event(http, first)
    OUTAGES.append("/srv/secret")
    assert await last_event(http, "pay now", "r2") == {"type": "RUN_ERROR", "message": FAILED}
    assert (await last_event(http, "pay now", "r2"))["outcome"] == {"type": "success"}
    assert PAID == [1]


async def test_a_reply_is_regenerated_in_the_request_that_cancels_its_interrupt(team):
    http = visitor(team)
    (question,) = (await last_event(http, "pay and ask"))["outcome"]["interrupts"]
    resume = [{"interruptId": question["id"], "status": "cancelled"}]
    event = await last_event(http, "pay and ask", "r2", resume=resume, forwardedProps={"regenerate": True})
    assert event["outcome"]["interrupts"][0]["id"] != question["id"]
    assert PAID == [1]


@pytest.mark.parametrize("obstacle", ["delegate", "emit", "staff"])
async def test_an_edit_that_would_reach_beyond_the_chat_is_refused(team, obstacle):
    http = visitor(team)
    await last_event(http, obstacle)
    if obstacle == "staff":
        await team.call(ANN, Say("from staff"))
    before = await team.call(ANN, History())
    assert (await http.post("/", json=body("edited", "r2"))).status_code == 409
    assert await team.call(ANN, History()) == before


async def test_a_file_is_served_only_to_its_chat_and_never_as_a_page(team):
    http = visitor(team)
    await last_event(http, [{"type": "document", "source": {"type": "data", "value": "PGI+", "mimeType": "text/html"}}])
    url = (await http.get("/c/messages")).json()[0]["content"][0]["source"]["value"]
    response = await http.get(url)
    assert response.content == b"<b>"
    assert response.headers["content-type"] == "application/octet-stream"
    assert (await visitor(team, "bob").get(url)).status_code == 404


def with_file(url):
    content = [{"type": "image", "source": {"type": "url", "value": url}}]
    parts = [{"type": "file", "url": url, "mediaType": "image/png"}]
    return body(messages=[{"id": "m", "role": "user", "content": content, "parts": parts}])


@both
async def test_bad_requests_are_refused_without_asking_the_agents(protocol):
    http = visitor(None, protocol=protocol, max_bytes=20_000)
    huge = {"n": 2**70}

    async def endless():
        while True:
            yield b" " * 1000

    for content, status in (
        (b"{", 400),
        (b"[]", 400),
        (b'{"messages":' + b"[" * 10_000, 400),
        (b'{"id":"\xff","threadId":"\xff"}', 400),
        (body("\ud800"), 400),
        (body(messages=[7]), 400),
        (body(7), 400),
        (body("hi", name="a\nb"), 400),
        (body("hi", id="../bob", threadId="../bob"), 400),
        (body("hi", settings=huge, forwardedProps={"settings": huge}), 400),
        (with_file("data:image/png;base64,!"), 400),
        (with_file("https://files.invalid/a.png"), 422),
        (body("hi", tools=7), 400),
        (body("x" * 20_000), 413),
        (endless(), 413),
    ):
        data = json.dumps(content) if isinstance(content, dict) else content
        response = await http.post("/", content=data, headers={"content-type": "application/json"})
        assert response.status_code == status, content
    nobody = visitor(None, "", protocol)
    for path in ("/", "/c/stop"):
        assert (await http.post(path, content=json.dumps(body("hi")))).status_code == 415
        assert (await nobody.post(path, json=body("hi"))).status_code == 403
    for path in ("/c/messages", "/c/files/a/0", *["/c/stream"] * (protocol == "ai_sdk")):
        assert (await nobody.get(path)).status_code == 403


async def test_an_error_of_the_cluster_reveals_nothing(tmp_path):
    async with Participant(hosts=[Helper], folder=tmp_path), Client(folder=tmp_path) as team:
        response = await visitor(team).get("/c/messages")
    assert response.status_code == 503
    assert response.json() == {"error": "The agents are unavailable. Try again."}


@pytest.mark.parametrize("inner", [False, True])
async def test_a2a_takes_files_and_hides_inner_text_by_default(team, inner):
    app = a2a.app("chat-desk", team, url="http://127.0.0.1", inner=inner, may_answer=lambda _: bool(streaming))
    streaming = []

    async def noting(scope, receive, send):
        async def note(message):
            # A stream ends at a question, so the question must stay hidden until the stream has begun.
            streaming.append(message)
            await send(message)

        await app(scope, receive, note)

    parts = [{"text": "delegate, pay and ask"}, {"raw": "AAAA", "mediaType": "image/png", "filename": "a.png"}]
    request = {"message": {"messageId": "m", "role": "ROLE_USER", "parts": parts}}
    async with httpx.AsyncClient(transport=httpx.ASGITransport(noting), headers={"A2A-Version": "1.0"}) as http:
        response = await http.post("http://127.0.0.1/message:stream", json=request)
    assert "Paying." in response.text
    assert ("PRIVATE" in response.text) == inner
    assert HEARD[0] == Say("delegate, pay and ask", [Attachment.of(bytes(3), "image/png", "a.png")])
