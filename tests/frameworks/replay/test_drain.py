"""SIGTERM in the middle of a tool loop needs no operator, and SIGKILL puts no tool in doubt that had no thread."""

import os
import signal

import pytest

from tests.support.waiting import block_until

SERVE = "tests.frameworks.programs.team_programs:tests.frameworks.programs.drain_programs:serve"
FINISH = "tests.frameworks.programs.team_programs:tests.frameworks.programs.drain_programs:finish"
FRAMEWORKS = ["langgraph", "pydantic-ai", "openai-agents"]
pytestmark = pytest.mark.parametrize("framework", FRAMEWORKS)


@pytest.mark.thorough(but=["nested-langgraph"])
@pytest.mark.parametrize("text", ["DO buy(tea) | buy(milk)", "DO delegate()"], ids=["loop", "nested"])
def test_sigterm_suspends_a_tool_loop_between_two_calls(rig, framework, text):
    rig.hold("buy tea")
    process = rig.start(SERVE, framework, text, 1, 1)
    block_until(lambda: rig.held or process.ended(), "the first tool")
    os.kill(process.pid, signal.SIGTERM)
    block_until((rig.folder / "draining").exists, "the drain")
    rig.hold(None)
    rig.world.release()
    process.result()
    assert "have not ended" not in process.output
    assert rig.tool_calls() == {"buy tea": 1}

    assert rig.run(FINISH, framework, text, 1) == 0
    assert rig.tool_calls() == {"buy tea": 1, "buy milk": 1}
    assert set(rig.model_calls().values()) == {1}
    assert not rig.model_calls("cut")


@pytest.mark.thorough(but=["2-pydantic-ai"])
@pytest.mark.parametrize("threads", [2, 42])
def test_a_plain_tool_is_claimed_only_once_it_has_a_thread(rig, framework, threads):
    """42 threads are more than the pools of asyncio and anyio have."""
    customers = threads + 2
    rig.hold("buy tea")
    process = rig.start(SERVE, framework, "DO buy(tea)", customers, threads)
    block_until(lambda: len(rig.held) >= threads and rig.model_calls().total() == customers, "all threads are busy")
    assert len(rig.kill(process)) == threads
    rig.hold(None)
    assert rig.run(FINISH, framework, "DO buy(tea)", customers) == threads
    assert rig.tool_calls() == {"buy tea": 2}
