"""The settings of a message reach its run, and the metadata of a tool call reaches its question."""

import agents
import pydantic_ai
import pytest

from cleancut import Participant, Rejected, Say, SayWith, openai_agents
from cleancut import pydantic_ai as pydantic_adapter
from cleancut.testing import Cluster
from participant.agents.messaging.messages import MessageRegistry, json_body
from tests.support.waiting import until

MODELS = {"fast": "small", "best": "large"}


def with_pydantic_ai():
    async def greet(ctx: pydantic_ai.RunContext, what: str) -> str:
        return f"{what} {ctx.deps['user']}"

    def configure(ctx, settings):
        model = MODELS[settings.get("model", "fast")]
        return {"deps": {"user": settings.get("user", "guest")}, "model": f"openai-chat:{model}"}

    agent = pydantic_ai.Agent(tools=[pydantic_ai.Tool(greet, requires_approval=True)])
    return pydantic_adapter.kind("desk", agent, configure=configure)


def with_openai_agents():
    @agents.function_tool(needs_approval=True)
    async def greet(ctx: agents.RunContextWrapper, what: str) -> str:
        return f"{what} {ctx.context['user']}"

    async def configure(ctx, settings):
        model = MODELS[settings.get("model", "fast")]
        return {"context": {"user": settings.get("user", "guest")}, "run_config": agents.RunConfig(model=model)}

    return openai_agents.kind("desk", agents.Agent("desk", tools=[greet]), configure=configure)


async def approve(host):
    await until(host.questions)
    await host.answer(host.questions()[0].token, True)
    await host.wait_idle()


@pytest.mark.parametrize("build", [with_pydantic_ai, with_openai_agents])
async def test_settings_survive_a_restart_and_apply_to_one_message(rig, tmp_path, build):
    kind = build()
    async with Participant(hosts=[kind], folder=tmp_path / "desk") as host:
        await host.ingest("desk/1", SayWith("DO greet(hello)", settings={"user": "ann", "model": "best"}))
        await until(host.questions)
    async with Participant(hosts=[kind], folder=tmp_path / "desk") as host:
        await approve(host)
        with pytest.raises(Rejected, match="settings: KeyError: 'secret'"):
            await host.call("desk/1", SayWith("Hi.", settings={"model": "secret"}))
        await host.ingest("desk/1", "DO greet(bye)")
        await approve(host)
    requests = [(call.body["model"], *call.results) for call in rig.model.calls]
    assert requests == [("large",), ("large", "hello ann"), ("small",), ("small", "bye guest")]


def test_settings_can_be_posted_as_json():
    registry = MessageRegistry()
    registry.add(Say)
    body = json_body(b'{"text": "Hi.", "settings": {"user": "ann"}}')
    assert registry.decode("SayWith", 1, body) == SayWith("Hi.", settings={"user": "ann"})


async def test_a_kind_without_configure_rejects_settings():
    async with Cluster(hosts=[pydantic_adapter.kind("desk", pydantic_ai.Agent("test"))]) as cluster:
        with pytest.raises(Rejected, match="takes no settings"):
            await cluster.call("desk/1", SayWith("Hi.", settings={"deps": "admin"}))


@pytest.mark.parametrize("job", ["job-17", "job-17" * 20_000], ids=["short", "too long for a question"])
async def test_the_question_of_a_deferred_call_has_its_metadata(job):
    async def render() -> str:
        raise pydantic_ai.CallDeferred(metadata={"job": job})

    async with Cluster(hosts=[pydantic_adapter.kind("desk", pydantic_ai.Agent("test", tools=[render]))]) as cluster:
        await cluster.send("desk/1", "Go.")
        await until(cluster.questions)
        assert "job-17" in str(cluster.questions()[0].question["metadata"])


async def test_an_approval_of_the_sdk_says_where_the_tool_comes_from(rig):
    rig.model.script = lambda call: [("pay", {"input": "tea"})]
    tool = agents.Agent("Billing").as_tool("pay", "Pay it.", needs_approval=True)
    async with Cluster(hosts=[openai_agents.kind("desk", agents.Agent("desk", tools=[tool]))]) as cluster:
        await cluster.send("desk/1", "Go.")
        await until(cluster.questions)
        assert cluster.questions()[0].question["metadata"]["agent_name"] == "Billing"


@pytest.mark.parametrize("adapter", ["pydantic_ai", "openai_agents"])
async def test_a_new_setting_replaces_what_an_earlier_run_has_changed(rig, adapter):
    def spend(wallet):
        wallet["limit"] -= 10
        wallet["calls"] += 1
        return f"{wallet['limit']}/{wallet['calls']}"

    async def with_deps(ctx: pydantic_ai.RunContext) -> str:
        return spend(ctx.deps)

    async def with_context(ctx: agents.RunContextWrapper) -> str:
        return spend(ctx.context)

    def configure(ctx, settings):
        return {"deps" if adapter == "pydantic_ai" else "context": {"limit": settings["limit"], "calls": 0}}

    if adapter == "pydantic_ai":
        agent = pydantic_ai.Agent("openai-chat:m", tools=[pydantic_ai.Tool(with_deps, name="spend")])
        kind = pydantic_adapter.kind("desk", agent, configure=configure)
    else:
        agent = agents.Agent("desk", model="m", tools=[agents.function_tool(with_context, name_override="spend")])
        kind = openai_agents.kind("desk", agent, configure=configure)
    async with Cluster(hosts=[kind]) as cluster:
        for limit in (1000, 1000, 50):
            await cluster.call("desk/1", SayWith("DO spend()", settings={"limit": limit}))
    assert [call.results[-1] for call in rig.model.calls[1::2]] == ["990/1", "980/2", "40/3"]
    assert adapter != "pydantic_ai" or agent.name is None
