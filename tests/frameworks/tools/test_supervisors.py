"""A tool that has only run agents continues after an outage, wherever its siblings are at that moment."""

import asyncio
import threading

import pytest
from langchain_core.callbacks import BaseCallbackHandler

from cleancut import Rejected
from cleancut.adapters import UNKNOWN
from cleancut.adapters.started_calls import MADE
from tests.frameworks.programs.supervisor_programs import (
    ANN,
    FOREVER,
    Office,
    agent_of,
    kind_of,
    runner_of,
    script,
)
from tests.frameworks.supervising import Attempts, each_framework, hosting
from tests.support.waiting import block_until, until

ORDERS = [("ann", "bob"), ("bob", "ann")]
each_order = pytest.mark.parametrize(("failing", "other"), ORDERS)


def fail_after_mail(rig, failing, when=lambda: True, statuses=(503,)):
    """The request after that person's mail fails with these statuses. The first waits until `when` holds."""
    left = [*statuses]

    def answer(call):
        if call.said == failing and call.results and left:
            if len(left) == len(statuses):
                block_until(when)
            return left.pop(0)
        return script(call)

    rig.model.script = answer


async def results_in_next_request(host, rig):
    await host.call(ANN, "thanks")
    return [text for role, text in rig.model.calls[-1].messages if role == "tool"]


@each_order
@each_framework
async def test_a_sibling_that_has_not_started_its_agent_continues(rig, framework, failing, other):
    office = Office(framework)
    office.seconds_before[other] = FOREVER
    fail_after_mail(rig, failing)
    kind = kind_of(framework, agent_of(framework, [office.delegate]), attempts=2)
    async with hosting(rig, kind, Attempts(office.seconds_before.clear)) as host:
        assert await host.call(ANN, "mail ann bob", timeout=30) == "done"
    assert office.sent == [failing, other]


@pytest.mark.thorough
@each_order
@each_framework
async def test_a_sibling_in_its_first_request_continues(rig, framework, failing, other):
    office = Office(framework)
    attempts = Attempts(rig.model.release)
    rig.model.hold = lambda call: call.said == other and not attempts.failed
    fail_after_mail(rig, failing, when=lambda: rig.model.held)
    async with hosting(rig, kind_of(framework, agent_of(framework, [office.delegate]), attempts=2), attempts) as host:
        assert await host.call(ANN, "mail ann bob", timeout=30) == "done"
    assert office.sent == [failing, other]


@pytest.mark.thorough
@each_order
@each_framework
async def test_a_mail_that_is_being_sent_is_not_sent_again(rig, framework, failing, other):
    office = Office(framework)
    attempts = Attempts()
    office.on_send = lambda to: until(lambda: to == failing or attempts.failed)
    fail_after_mail(rig, failing, when=lambda: other in office.sent)
    async with hosting(rig, kind_of(framework, agent_of(framework, [office.delegate]), attempts=2), attempts) as host:
        assert await host.call(ANN, "mail ann bob", timeout=30) == "done"
    assert sorted(office.sent) == ["ann", "bob"]


@each_order
@each_framework
async def test_one_retry_is_enough_if_both_have_failed(rig, framework, failing, other):
    """The other tool has got its error first, and has not passed it on when the attempt ends."""
    office = Office(framework)
    delays = office.seconds_after
    delays.default_factory = lambda: 0 if delays else FOREVER  # the first tool whose run ends stays there
    attempts = Attempts(lambda: delays.update({other: 0}))

    def answer(call):
        if "send" not in call.tools or not call.results or attempts.failed:
            return script(call)
        if call.said == failing:
            block_until(lambda: other in delays)
        return 503

    rig.model.script = answer
    async with hosting(rig, kind_of(framework, agent_of(framework, [office.delegate]), attempts=2), attempts) as host:
        assert await host.call(ANN, "mail ann bob", timeout=30) == "done"
    assert sorted(office.sent) == ["ann", "bob"]


class Gate(BaseCallbackHandler):
    """Stops the thread of one person's first run before its first node, until `opens` holds."""

    def __init__(self, person, opens):
        self.thread = None
        self.has_ended = False
        self._person = person
        self._opens = opens

    def on_chain_start(self, _serialized, inputs, *, run_id, **_):
        if self.thread is None and inputs == {"messages": self._person}:
            self.thread = threading.current_thread()
            self._run_id = run_id
            block_until(self._opens)

    def on_chain_end(self, _outcome, *, run_id, **_):
        self.has_ended |= self.thread is not None and run_id == self._run_id

    on_chain_error = on_chain_end


@each_order
async def test_the_thread_of_an_interrupted_tool_does_not_go_on_without_records(rig, failing, other):
    office = Office("langgraph", in_threads=True)
    attempts = Attempts()
    gate = Gate(other, opens=lambda: other in office.sent)
    office.config["callbacks"] = [gate]
    fail_after_mail(rig, failing, when=lambda: gate.thread)
    async with hosting(rig, kind_of("langgraph", agent_of("langgraph", [office.delegate])), attempts) as host:
        assert await host.call(ANN, "mail ann bob", timeout=30) == "done"
        await until(lambda: gate.has_ended)
    assert office.sent == [failing, other]


@each_framework
async def test_a_run_that_outlives_its_failed_tool_does_not_go_on_without_records(rig, framework):
    """`gather` does not cancel the second run when the first has failed."""
    office = Office(framework)
    run = office.run
    has_failed = asyncio.Event()
    prompts = []

    async def prompt():
        prompts.append(None)
        await has_failed.wait()
        return "Write."

    async def send(to: str) -> str:
        """Send a mail."""
        office.sent.append(to)
        return "sent"

    run_second = runner_of(framework, agent_of(framework, [send], prompt=prompt))

    async def delegate(to: str) -> str:
        """Have two mails written."""
        return " ".join(await asyncio.gather(run(to), run_second("bob")))

    fail_after_mail(rig, "ann", when=lambda: prompts)
    async with hosting(rig, kind_of(framework, agent_of(framework, [delegate])), Attempts(has_failed.set)) as host:
        assert await host.call(ANN, "mail ann", timeout=30) == "done"
        await until(lambda: all(task.get_coro().cr_code is not run.__code__ for task in asyncio.all_tasks()))
    assert office.sent == ["ann", "bob"]


@each_framework
async def test_an_outage_in_a_sub_agents_prompt_function_is_retried(rig, framework):
    errors = [ValueError("an error page"), ConnectionError()]

    async def prompt():
        if office.sent and errors:
            raise errors.pop()
        return "Write."

    office = Office(framework, prompt=prompt)
    rig.model.script = script
    async with hosting(rig, kind_of(framework, agent_of(framework, [office.delegate]))) as host:
        # The second error is no outage, and comes at the second attempt, so only the caller can retry it.
        with pytest.raises(Rejected, match="an error page"):
            await host.call(ANN, "mail ann", token="1")
        assert await host.call(ANN, "mail ann", token="1") == "done"
    assert office.sent == ["ann"]


@pytest.mark.thorough(but=["pydantic_ai"])
@each_framework
async def test_a_tool_that_has_acted_itself_does_not_continue(rig, framework):
    office = Office(framework)
    run = office.run
    tickets = []

    async def delegate(to: str) -> str:
        """Have a mail written, open a ticket, and have another one written."""
        await run("eve")
        tickets.append(to)
        return await run(to)

    fail_after_mail(rig, "ann")
    async with hosting(rig, kind_of(framework, agent_of(framework, [delegate]))) as host:
        with pytest.raises(Rejected, match="tool delegate has failed"):
            await host.call(ANN, "mail ann", timeout=30)
    assert tickets == ["ann"]


# --- what the model reads about an interrupted tool ---


@each_order
@each_framework
async def test_the_model_reads_of_a_mail_that_the_last_attempt_has_not_replayed(rig, framework, failing, other):
    """Both mails are sent in the first attempt. The second ends with a refusal, before the other tool catches up."""
    office = Office(framework)
    attempts = Attempts(lambda: office.seconds_before.update({other: FOREVER}))
    rig.model.hold = lambda call: call.said == other and bool(call.results)
    fail_after_mail(rig, failing, when=lambda: rig.model.held, statuses=(503, 400))
    async with hosting(rig, kind_of(framework, agent_of(framework, [office.delegate])), attempts) as host:
        with pytest.raises(Rejected, match="status 400"):
            await host.call(ANN, "mail ann bob", timeout=30)
        results = await results_in_next_request(host, rig)
    assert sorted(office.sent) == ["ann", "bob"]
    for person, result in zip(["ann", "bob"], results, strict=True):
        first_line, _, call = result.splitlines()
        assert first_line == UNKNOWN
        assert call.startswith("send(")
        assert person in call
        assert call.endswith(("sent", MADE))


@each_framework
async def test_under_the_rule_tell_the_model_reads_of_the_mail(rig, framework):
    office = Office(framework)
    fail_after_mail(rig, "ann")
    kind = kind_of(framework, agent_of(framework, [office.delegate]), cut_off={"delegate": "tell"})
    async with hosting(rig, kind) as host:
        assert await host.call(ANN, "mail ann", timeout=30) == "done"
    (result,) = rig.model.calls[-1].results
    first_line, _, call = result.splitlines()
    assert first_line == UNKNOWN
    assert call.startswith("send(")
    assert "ann" in call
    assert call.endswith(MADE)  # the result itself may be one that a guardrail replaces
    assert office.sent == ["ann"]
