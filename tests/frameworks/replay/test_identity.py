"""After a kill, a nested call never gets the record of a call with another input, wherever the two differ."""

import itertools

import pytest

PROGRAMS = "tests.frameworks.programs.team_programs:tests.frameworks.programs.identity_programs:"
FRAMEWORKS = ["graph", "pydantic_ai", "openai_agents"]
PLACES = ["system", "list", "number", "private", "reused", "large", "deep", "model", "temperature", "prebuilt"]


@pytest.mark.thorough(but=["graph-list"])
@pytest.mark.parametrize("where", [*PLACES, "declared", "variable"])
@pytest.mark.parametrize("how", FRAMEWORKS)
def test_a_run_gets_only_its_own_record_even_after_a_deploy(rig, how, where):
    program = PROGRAMS + "invoices", how, where
    rig.kill_at("tell", *program, [1, 2])
    assert rig.run(*program, [3], 2) == ["diverged", {}]
    assert rig.run(*program, [2, 1, 3], 3) == ["", {number: f"did buy {number}" for number in "123"}]
    assert rig.tool_calls() == {"buy 1": 1, "buy 2": 1, "buy 3": 1, "tell": 1}


@pytest.mark.thorough(but=["graph-tools", "direct-middle"])
@pytest.mark.parametrize("where", ["tools", "temperature", "middle", "model"])
@pytest.mark.parametrize("how", ["graph", "direct"])
def test_a_request_gets_only_its_own_record(rig, how, where):
    numbers = itertools.count(1)
    script = rig.model.script
    rig.model.script = lambda call: str(next(numbers)) if call.said.endswith("so") else script(call)
    program = PROGRAMS + "requests", how, where
    rig.kill_at("tell", *program, [1, 2])
    assert rig.run(*program, [3, 2, 1]) == {number: number for number in "123"}


@pytest.mark.thorough(but=["graph-run-1"])
@pytest.mark.parametrize("parallel", [1, 2])
@pytest.mark.parametrize("deps_from", ["module", "outer", "node", "run"])
@pytest.mark.parametrize("how", FRAMEWORKS)
def test_clients_counters_and_caches_need_no_operator(rig, how, deps_from, parallel):
    program = PROGRAMS + "stateful", how, deps_from, parallel
    if parallel == 1:  # otherwise the kill could leave another run's tool in doubt
        rig.kill_at("DO order(milk) #1", *program)
    rig.kill_at("tell", *program)
    assert rig.run(*program) == ""
    assert set((rig.tool_calls() + rig.model_calls()).values()) == {1}


@pytest.mark.thorough(but=["graph"])
@pytest.mark.parametrize("how", FRAMEWORKS)
def test_a_deploy_may_edit_the_prompts_and_models_that_are_defined_at_startup(rig, how):
    rig.kill_at("tell", PROGRAMS + "deployed", how, 1)
    assert rig.run(PROGRAMS + "deployed", how, 2) == ""
    assert set(rig.tool_calls().values()) == {1}
    assert how != "graph" or set(rig.model_calls().values()) == {1}


@pytest.mark.thorough
@pytest.mark.parametrize("how", ["pydantic_ai", "openai_agents"])
def test_an_operator_sees_which_run_a_payment_belongs_to(rig, how):
    rig.kill_at(lambda label: "Invoice 2" in label, PROGRAMS + "parking_reason", how, [1, 2])
    recorded, wanted = rig.run(PROGRAMS + "parking_reason", how, [2]).split("is left over")
    assert "Invoice 1" in recorded
    assert "Invoice 2" in wanted
