"""Adapters check their hooks, name the tested versions, and leave code outside turns alone."""

import inspect
from dataclasses import replace
from types import SimpleNamespace

import agents
import pydantic_ai
import pytest
from agents.run_internal import tool_execution
from packaging.requirements import Requirement

from cleancut import openai_agents
from cleancut import pydantic_ai as pydantic_adapter
from cleancut.adapters.patches import patch
from cleancut.langgraph.framework import LANGGRAPH
from participant.state.warn_once import warn_once
from tests.frameworks.versions import requirement_of
from tests.support.runner.lowest import ROOT, at_lower_bound


def test_kind_names_a_missing_hook_and_the_tested_versions(monkeypatch):
    monkeypatch.delattr(pydantic_ai.direct, "_prepare_model")
    with pytest.raises(ImportError, match=r"_prepare_model is missing\. Tested versions: 2\.68\.0 to"):
        pydantic_adapter.kind("desk", pydantic_ai.Agent("test"))


def test_kind_names_a_renamed_parameter_but_accepts_a_generic_wrapper(monkeypatch):
    monkeypatch.setattr(tool_execution, "_invoke_function_tool_with_metadata", lambda *arguments, **keywords: None)
    openai_agents.kind("desk", agents.Agent("desk"))
    monkeypatch.setattr(tool_execution, "_invoke_function_tool_with_metadata", lambda tool, context, arguments: None)
    with pytest.raises(ImportError, match=r"no parameter 'function_tool'\. Tested versions: 0\.24\.0 to"):
        openai_agents.kind("desk", agents.Agent("desk"))


@pytest.mark.parametrize(("tested", "warnings"), [({}, 0), ({"newest": "0.9.0"}, 1), ({"oldest": "0.100.0"}, 1)])
def test_an_untested_version_gets_one_warning(caplog, tested, warnings):
    warn_once.cache_clear()
    framework = replace(openai_agents.FRAMEWORK, **tested)
    framework.check()
    framework.check()
    assert caplog.text.count("is untested") == warnings


@pytest.mark.parametrize("framework", [openai_agents.FRAMEWORK, pydantic_adapter.FRAMEWORK])
def test_the_oldest_tested_version_is_the_lower_bound_of_the_extra(framework):
    assert framework.oldest in Requirement(at_lower_bound(requirement_of(framework.extra))).specifier


@pytest.mark.parametrize("framework", [LANGGRAPH, openai_agents.FRAMEWORK, pydantic_adapter.FRAMEWORK])
def test_the_newest_tested_version_is_locked_and_the_extra_allows_it(framework):
    assert f"\n{framework.package}=={framework.newest} " in (ROOT / "requirements.lock").read_text("utf-8")
    assert framework.newest in Requirement(requirement_of(framework.extra)).specifier


async def test_a_patch_changes_nothing_outside_a_turn():
    async def original(first, *, added):
        return first, added

    owner = SimpleNamespace(function=original)
    patch(owner, "function", pytest.fail)
    assert await owner.function(first=1, added=2) == (1, 2)
    assert inspect.iscoroutinefunction(owner.function)
    assert inspect.signature(owner.function) == inspect.signature(original)
