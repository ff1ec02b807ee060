"""`cleancut.a2a` with the SDK's client, several web workers, and kills of the workers and of the agents."""

import asyncio
import secrets
from contextlib import AsyncExitStack

import pytest

from cleancut import Agent, Client, ConfigError, Context, Rejected, Say, a2a, handler
from cleancut.a2a import tasks
from cleancut.testing import Cluster
from tests.support.waiting import until

AGENTS = "tests.frameworks.programs.a2a_programs:agents"
WEB = "tests.frameworks.programs.a2a_programs:web"
APPROVAL = {"tool": "buy", "arguments": "tea"}


class Caller:
    """The SDK's client, with JSON in and out."""

    def __init__(self, client):
        self.client = client

    async def do(self, method, request, **fields):
        from a2a import types
        from google.protobuf.json_format import MessageToDict, ParseDict

        answer = getattr(self.client, method)(ParseDict(fields, getattr(types, request)()))
        if asyncio.iscoroutine(answer):
            yield MessageToDict(await answer)
        else:
            async for event in answer:
                yield MessageToDict(event)

    def stream(self, said, message_id="", configuration=None, **ids):
        parts = [{"text": said} if isinstance(said, str) else said]
        message = {"messageId": message_id or secrets.token_hex(8), "role": "ROLE_USER", "parts": parts, **ids}
        return self.do("send_message", "SendMessageRequest", message=message, configuration=configuration or {})

    async def send(self, *arguments, **ids):
        (answer,) = await all_of(self.stream(*arguments, **ids))
        return answer["task"]

    def subscribe(self, task):
        return self.do("subscribe", "SubscribeToTaskRequest", id=task)

    async def get(self, task):
        return (await all_of(self.do("get_task", "GetTaskRequest", id=task)))[0]

    async def cancel(self, task):
        return (await all_of(self.do("cancel_task", "CancelTaskRequest", id=task)))[0]

    async def list(self, **fields):
        return (await all_of(self.do("list_tasks", "ListTasksRequest", **fields)))[0]


class Worker:
    def __init__(self, rig, stack, kind):
        self._file = rig.folder / secrets.token_hex(8)
        self._stack = stack
        self.process = rig.start(WEB, kind, str(self._file))

    async def caller(self, user="", *, streaming=False, binding="JSONRPC", version="1.0"):
        import httpx
        from a2a.client import A2ACardResolver, ClientConfig, ClientFactory

        url = await until(lambda: self._file.exists() and self._file.read_text(), "the worker listens")
        http = httpx.AsyncClient(timeout=60, headers={"user": user}, trust_env=False, verify=False)
        await self._stack.enter_async_context(http)
        card = await A2ACardResolver(http, url).get_agent_card()
        wanted = [interface for interface in card.supported_interfaces if interface.protocol_version == version]
        del card.supported_interfaces[:]
        card.supported_interfaces.extend(wanted)
        config = ClientConfig(streaming=streaming, httpx_client=http, supported_protocol_bindings=[binding])
        return Caller(ClientFactory(config).create(card))


@pytest.fixture
async def worker(rig):
    async with AsyncExitStack() as stack:
        yield lambda kind="desk": Worker(rig, stack, kind)


async def all_of(events):
    return [event async for event in events]


def content(holder):
    (part,) = holder["parts"]
    return part.get("text", part.get("data"))


def standing(task):
    """The state, and the question, the reason or the reply."""
    holder = task["status"].get("message") or next(iter(task.get("artifacts", ())), None)
    return task["status"]["state"].removeprefix("TASK_STATE_").lower(), holder and content(holder)


class Screen:
    """What a caller shows of a stream."""

    def __init__(self, events):
        self.reply = ""
        self.states = []
        self.task = ""
        self.ended = asyncio.create_task(self._read(events))

    async def _read(self, events):
        async for event in events:
            ((name, body),) = event.items()
            if name == "artifactUpdate":
                words = content(body["artifact"])
                self.reply = self.reply + words if body.get("append") else words
            else:
                self.task = body.get("id", self.task)
                self.states.append(standing(body))
                for artifact in body.get("artifacts", ()):  # a task that has ended before its stream begins
                    self.reply = content(artifact)


def error(name, text=None):
    from a2a.utils import errors

    return pytest.raises(getattr(errors, f"{name}Error"), match=text)


@pytest.mark.thorough(but=["turn"])
@pytest.mark.parametrize("durability", ["turn", "epoch"])
async def test_a_task_survives_kills_of_the_web_workers_and_of_the_agents(rig, worker, durability):
    from a2a.client import A2AClientError

    agents = rig.start(AGENTS, durability)
    first = worker()
    second = worker()
    rig.hold("think tea")
    screen = Screen((await first.caller(streaming=True)).stream("buy tea", "m1"))
    await until(lambda: screen.reply == "I think " and rig.held, "the first words")
    first.process.kill()
    with pytest.raises(A2AClientError):
        await screen.ended

    task = screen.task
    caller = await second.caller()
    assert standing(await caller.get(task)) == ("working", None)
    screen = Screen((await second.caller(streaming=True)).subscribe(task))
    await until(lambda: screen.reply == "I think ", "the words so far")
    rig.kill(agents)
    rig.hold(None)
    agents = rig.start(AGENTS, durability)
    await until(lambda: screen.reply == "I think so" and ("input_required", APPROVAL) in screen.states, "the question")

    agents.kill()
    agents = rig.start(AGENTS, durability)
    assert standing(await caller.send("Yes", "m2", taskId=task)) == ("input_required", "How many?")
    assert standing(await caller.send("Yes", "m2", taskId=task)) == ("input_required", "How many?")

    rig.hold("buy 3 tea")
    await caller.send({"data": 3}, "m3", {"returnImmediately": True}, taskId=task)
    await until(lambda: rig.held, "the purchase")
    second.process.kill()
    with pytest.raises(A2AClientError):
        await screen.ended
    rig.kill(agents)
    rig.hold(None)
    rig.start(AGENTS, durability)
    await until(lambda: rig.tool_calls()["buy 3 tea"], "the task continues without any web worker")

    again = await (await worker().caller()).send("buy tea", "m1")
    assert again["id"] == task
    assert standing(again) == ("completed", {"what": "tea", "count": 3})
    assert [content(record) for record in again["history"]] == ["buy tea", APPROVAL, "Yes", "How many?", 3]
    assert rig.tool_calls() == rig.tool_calls("cut") == {"think tea": 1, "buy 3 tea": 1}


async def test_duplicate_messages_invalid_answers_and_final_states_are_handled(rig, worker):
    rig.start(AGENTS)
    first = worker()
    second = worker()
    one = await first.caller()
    other = await second.caller(binding="HTTP+JSON")

    twins = await asyncio.gather(*(caller.send("hello", "m1", contextId="c") for caller in (one, other)))
    assert twins[0] == twins[1]
    assert standing(await one.send("again", contextId="c")) == ("completed", "desk/a2a::c has heard ['hello', 'again']")
    with error("InvalidParams", "already used"):
        await one.send("goodbye", "m1", contextId="c")
    with error("UnsupportedOperation", "no open question"):
        await one.send("more", taskId=twins[0]["id"])
    with error("TaskNotCancelable"):
        await one.cancel(twins[0]["id"])
    with error("UnsupportedOperation"):
        await all_of((await first.caller(streaming=True)).subscribe(twins[0]["id"]))
    with error("ContentTypeNotSupported"):
        await one.send({"raw": "AAAA"})
    with error("InvalidParams", "at most"):
        await one.send("x" * 2**20)
    assert standing(await one.send("reject")) == ("rejected", "not for sale")
    assert standing(await one.send("nothing")) == ("completed", None)
    failed = await one.send("fail")
    assert standing(failed)[0] == "failed"
    assert "hunter2" not in str(failed)

    screen = Screen((await second.caller(streaming=True, version="0.3")).stream("buy tea"))
    await screen.ended
    assert screen.states[-1] == ("input_required", APPROVAL)
    with error("InvalidParams", "must be true or false"):
        await one.send("perhaps", taskId=screen.task)
    twins = await asyncio.gather(*(caller.send("yes", "m2", taskId=screen.task) for caller in (one, other)))
    assert [standing(twin) for twin in twins] == [("input_required", "How many?")] * 2
    screen = Screen((await first.caller(streaming=True)).stream("2", taskId=screen.task))
    await screen.ended
    assert screen.reply == {"what": "tea", "count": 2}
    assert screen.states[-1][0] == "completed"
    assert rig.tool_calls() == {"think tea": 1, "buy 2 tea": 1}


async def test_cancelling_a_task_that_runs_waits_or_asks(rig, worker):
    agents = rig.start(AGENTS)
    web = worker()
    caller = await web.caller()
    rig.hold("think tea")
    screen = Screen((await web.caller(streaming=True)).stream("buy tea", contextId="c"))
    await until(lambda: rig.held and screen.task, "the step")
    waiting = await caller.send("hello", "", {"returnImmediately": True}, contextId="c")
    assert standing(waiting) == ("submitted", None)
    for task in (waiting["id"], screen.task, screen.task):
        assert standing(await caller.cancel(task)) == ("canceled", None)
    await screen.ended
    assert screen.states[-1] == ("canceled", None)
    rig.hold(None)

    asking = await caller.send("buy milk", contextId="c")
    assert standing(await caller.cancel(asking["id"])) == ("canceled", None)
    agents.kill()
    rig.start(AGENTS)
    with error("UnsupportedOperation"):
        await caller.send("yes", taskId=asking["id"])
    assert standing(await caller.send("bye", contextId="c"))[1] == "desk/a2a::c has heard ['bye']"


async def test_callers_reach_only_their_own_tasks_agents_and_questions(rig, worker):
    rig.start(AGENTS)
    web = worker()
    vault = worker("vault")
    ann, bob, nobody = [await web.caller(name) for name in ("ann", "bob", "")]

    contexts = ["../vault/main", "c/d", "c%2Fd", "\n\u202e<b> ", "é" * 500, "é" * 501]
    for context in contexts:
        task = await ann.send("<b>\0", "../m", contextId=context)
        assert task["contextId"] == context
        assert task["history"][0]["messageId"] == "../m"
        assert standing(task)[1].startswith("desk/a2a:ann:")
        assert standing(task)[1].endswith(r" has heard ['<b>\x00']")
    assert standing(await bob.send("hi", "../m", contextId="c/d"))[1] == "desk/a2a:bob:c%2Fd has heard ['hi']"
    open_to_all = await nobody.send("hi", "1")
    assert standing(await nobody.send("I am another", "1"))[1].endswith("has heard ['I am another']")
    for stranger, wanted in (
        (bob, task["id"]),
        (nobody, task["id"]),
        (ann, "../x"),
        (await vault.caller("ann"), task["id"]),
        (await vault.caller(), open_to_all["id"]),
    ):
        with error("TaskNotFound"):
            await stranger.get(wanted)

    page = await ann.list(pageSize=4)
    rest = await ann.list(pageSize=4, pageToken=page["nextPageToken"])
    assert [task_row["contextId"] for task_row in page["tasks"] + rest["tasks"]] == contexts[::-1]
    assert page["totalSize"] == 6
    assert rest.get("nextPageToken") is None
    assert "tasks" not in await nobody.list()
    assert (await nobody.list(contextId=open_to_all["contextId"]))["totalSize"] == 1

    asking = await bob.send("buy tea")
    refund = await bob.send("refund", "", {"returnImmediately": True})
    async with Client(folder=rig.folder / "data") as staff:
        (question,) = await until(lambda: staff.questions(f"desk/a2a:bob:{refund['contextId']}"), "the question")
        for state, task in (("INPUT_REQUIRED", asking), ("WORKING", refund)):
            assert [task_row["id"] for task_row in (await bob.list(status=f"TASK_STATE_{state}"))["tasks"]] == [
                task["id"]
            ]
        assert standing(await bob.get(refund["id"])) == ("working", None)
        with error("UnsupportedOperation"):
            await bob.send("granted", taskId=refund["id"])
        await staff.answer(question.token, "denied")
    assert standing(await bob.send("refund", refund["history"][0]["messageId"])) == ("completed", "denied")


async def test_a_rollback_keeps_the_answer_and_the_task(tmp_path):
    class Asker(Agent, kind="asker"):
        @handler
        async def on_say(self, ctx: Context, say: Say) -> str:
            return await ctx.ask(say.text, answer=str)

    async with Cluster(hosts=[Asker, *a2a.HOSTS], local=tmp_path) as cluster:
        before = await cluster.epoch()
        await cluster.call("a2a-tasks/ann", tasks.Open(tasks.Record("t", "c", "asker/c", "Which?", [])))
        for token in ("first", "after the token is forgotten"):
            await cluster.send("a2a-runner/c", tasks.Run("a2a-tasks/ann", "t", "asker/c"), token=token)
        await cluster.idle()
        await cluster.answer(cluster.questions()[0].token, "this")
        await cluster.idle()
        await cluster.crash("p1")
        await cluster.restore(before)
        await cluster.idle()
        assert cluster["a2a-tasks/ann"].tasks["t"].result == '"this"'
        assert not cluster.questions()


async def test_the_oldest_finished_tasks_are_evicted_and_open_ones_are_kept(monkeypatch):
    monkeypatch.setattr(tasks, "KEPT", 10)
    async with Cluster(tasks.Tasks("ann")) as cluster:
        for task in map("{:02}".format, range(30)):
            await cluster.send("a2a-tasks/ann", tasks.Open(tasks.Record(task, "c", "desk/c", "hi", [])))
            if task != "00":
                await cluster.send("a2a-tasks/ann", tasks.Move(task, "completed", "null"))
        await cluster.idle()
        assert sorted(cluster["a2a-tasks/ann"].tasks) == ["00", *map(str, range(19, 30))]


async def test_a_task_of_a_kind_that_nobody_hosts_fails_in_the_end():
    async with Cluster(hosts=a2a.HOSTS) as cluster:
        await cluster.call("a2a-tasks/ann", tasks.Open(tasks.Record("t", "c", "typo/c", "hi", [])))
        await cluster.send("a2a-runner/c", tasks.Run("a2a-tasks/ann", "t", "typo/c"))
        for wait, state in (("10s", "working"), ("2m", "failed")):
            await cluster.advance(wait)
            assert cluster["a2a-tasks/ann"].tasks["t"].state == state


@pytest.mark.parametrize(("path", "code"), [("/", -32005), ("/message:send", 415)])
async def test_a_body_that_a_foreign_page_could_post_is_refused(tmp_path, path, code):
    import httpx

    transport = httpx.ASGITransport(a2a.app("desk", Client(folder=tmp_path), url="http://127.0.0.1"))
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as http:
        for headers in ({"content-type": "text/plain; x=application/json"}, {}):
            answer = await http.post(path, content="{}", headers=headers)
            assert answer.status_code == 415
            assert answer.json()["error"]["code"] == code


def test_invalid_settings_are_reported(tmp_path):
    client = Client(folder=tmp_path)
    with pytest.raises(ConfigError, match="url"):
        a2a.app("desk", client, url="desk.example.com")
    with pytest.raises(ConfigError, match="skils"):
        a2a.app("desk", client, url="http://127.0.0.1", card={"skils": []})


def test_the_error_of_a_tool_goes_to_the_log_and_not_to_the_caller(caplog):
    error = Rejected("tool read has failed with FileNotFoundError: /srv/desk/prices", tool="read")
    assert "/srv" not in repr(tasks.ending("t1", error))
    assert "/srv/desk/prices" in caplog.text
