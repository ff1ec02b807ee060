"""The default error function of the OpenAI Agents SDK must not hide what a sub-agent has done."""

import agents
import pytest

from cleancut import Rejected
from cleancut.adapters.started_calls import MADE
from tests.frameworks.operator_views import step_records
from tests.frameworks.programs.supervisor_programs import ANN, FOREVER, Office, agent_of, kind_of, script
from tests.frameworks.supervising import Attempts, hosting

each_form = pytest.mark.parametrize("form", ["as_tool", "function_tool"])
SDK_TEXT = "An error occurred while running the tool."


def supervisor(rig, office, form, *statuses, **options):
    """The sub-agent's requests after its mail fail with these statuses."""
    left = [*statuses]

    def answer(call):
        if "send" in call.tools:
            return left.pop(0) if call.results and left else script(call)
        return "done" if call.results else [("delegate", {"input" if form == "as_tool" else "to": "ann"})]

    rig.model.script = answer
    if form == "as_tool":
        tool = office.writer.as_tool("delegate", "Has a mail written.", **options)
    else:
        tool = agents.function_tool(office.delegate, **options)
    return kind_of("openai_agents", agent_of("openai_agents", []).clone(tools=[tool]))


async def result_for_model(rig, kind):
    async with hosting(rig, kind) as host:
        assert await host.call(ANN, "mail ann", timeout=30) == "done"
    (result,) = rig.model.calls[-1].results
    return result


def assert_lists_mail(result):
    first_line, _, call = result.splitlines()
    assert first_line.startswith(SDK_TEXT)
    assert call.startswith("send(")
    assert call.endswith(MADE)


@each_form
async def test_the_sub_agent_continues_after_an_outage(rig, form):
    office = Office("openai_agents")
    assert await result_for_model(rig, supervisor(rig, office, form, 503)) == "mailed"
    assert office.sent == ["ann"]


@each_form
async def test_after_another_error_the_model_reads_of_the_mail(rig, form):
    office = Office("openai_agents")
    assert_lists_mail(await result_for_model(rig, supervisor(rig, office, form, 400)))
    assert office.sent == ["ann"]


@each_form
async def test_the_programs_own_error_function_gets_the_outage(rig, form):
    kind = supervisor(rig, Office("openai_agents"), form, 503, failure_error_function=lambda *_: "Try later.")
    assert await result_for_model(rig, kind) == "Try later."


async def test_a_tool_that_has_acted_itself_is_not_retried(rig):
    office = Office("openai_agents")
    run = office.run
    tickets = []

    async def delegate(to: str) -> str:
        """Open a ticket, and have a mail written."""
        tickets.append(to)
        return await run(to)

    office.delegate = delegate
    assert_lists_mail(await result_for_model(rig, supervisor(rig, office, "function_tool", 503)))
    assert tickets == ["ann"]


def office_with_tripwire():
    @agents.tool_output_guardrail
    def block(_data):
        return agents.ToolGuardrailFunctionOutput.raise_exception()

    office = Office("openai_agents")
    office.writer.tools[0].tool_output_guardrails = [block]
    return office


async def test_a_sub_agents_tripwire_ends_only_its_own_run(rig):
    assert_lists_mail(await result_for_model(rig, supervisor(rig, office_with_tripwire(), "as_tool")))
    records = await step_records(rig)
    assert "guardrail withholds tool send" in records


async def test_without_an_error_function_a_sub_agents_tripwire_rejects_the_message(rig):
    kind = supervisor(rig, office_with_tripwire(), "as_tool", failure_error_function=None)
    async with hosting(rig, kind) as host:
        with pytest.raises(Rejected):
            await host.call(ANN, "mail ann", timeout=30)


async def test_a_replay_with_edited_prompts_does_not_wait_for_its_timeout(rig, monkeypatch):
    monkeypatch.setattr("participant.agents.replay.stuck.REPLAY_TIMEOUT_SECONDS", FOREVER)
    office = Office("openai_agents")
    statuses = [503]

    def answer(call):
        if "send" in call.tools:
            return script(call)
        if not call.results:
            return [("delegate", {"input": "ann"}), ("delegate", {"input": "bob"})]
        return statuses.pop() if statuses else "done"

    def edit_prompt():
        office.writer.instructions = "Write politely."

    rig.model.script = answer
    boss = agent_of("openai_agents", []).clone(tools=[office.writer.as_tool("delegate", "Has a mail written.")])
    async with hosting(rig, kind_of("openai_agents", boss), Attempts(edit_prompt)) as host:
        assert await host.call(ANN, "mail ann bob", timeout=30) == "done"
    assert sorted(office.sent) == ["ann", "bob"]
