"""Every private name of the OpenAI Agents SDK that the adapter uses."""

# ruff: noqa: ANN401, SLF001 - the SDK's private names and types

from __future__ import annotations

import pkgutil
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from typing import Any, Final

from cleancut.adapters.origins import building_prompt
from cleancut.adapters.patches import patch
from cleancut.adapters.versions import Framework

_ACTIONS: Final = {
    "ShellAction": "shell_tool",
    "LocalShellAction": "local_shell_tool",
    "ApplyPatchAction": "apply_patch_tool",
    "CustomToolAction": "custom_tool",
}
"""The classes that run built-in tools, each with the field of its ``call`` that holds the tool."""
_INVOKE: Final = "_invoke_function_tool_with_metadata"
_CHECK_CALL: Final = "_execute_tool_input_guardrails"
_CHECK_RESULT: Final = "_execute_tool_output_guardrails"
_FORMAT_FAILURE: Final = "maybe_invoke_function_tool_failure_error_function"


def _model_getters() -> list[str]:
    """The names through which the runner gets the model for a request."""
    with suppress(ImportError):  # `FRAMEWORK` reports a missing SDK
        if find_spec("agents.run_internal.model_turn"):
            # Since 0.32. `run_loop.get_model` still exists there, but nothing calls it.
            return [f"agents.run_internal.{module}:_get_turn_model" for module in ("model_turn", "turn_input")]
    return ["agents.run_internal.run_loop:get_model"]


FRAMEWORK: Final = Framework(
    package="openai-agents",
    oldest="0.24.0",
    newest="0.32.0",
    extra="openai-agents",
    hooks={
        "agents:FunctionTool": ("_is_agent_tool", "_agent_instance"),
        "agents:Agent.get_prompt": (),
        "agents:Agent.get_system_prompt": (),
        "agents:Handoff._agent_ref": (),
        "agents.run:AgentRunner.run": ("starting_agent", "input"),
        "agents.run:AgentRunner.run_streamed": ("starting_agent", "input"),
        **dict.fromkeys(_model_getters(), ("agent",)),
        f"agents.run_internal.tool_execution:{_INVOKE}": ("function_tool", "context", "arguments"),
        f"agents.run_internal.tool_execution:{_FORMAT_FAILURE}": ("function_tool", "context", "error"),
        f"agents.run_internal.tool_execution:{_CHECK_CALL}": ("tool_context",),
        f"agents.run_internal.tool_execution:{_CHECK_RESULT}": ("tool_context", "tool_output_guardrail_results"),
        "agents.run_internal.tool_actions:format_shell_error": (),
        f"agents.tool:{_FORMAT_FAILURE}": ("function_tool", "context", "error"),
        "agents.tool:resolve_function_tool_failure_error_function": (),
        "agents.tool:_FunctionToolInvocationResult": ("output", "is_sdk_generated_error"),
        "openai._models:construct_type": ("type_", "value"),
        **{f"agents.run_internal.tool_actions:{action}.execute": ("call", "context_wrapper") for action in _ACTIONS},
    },
)

with FRAMEWORK.importing():
    import agents
    from agents.run import AgentRunner
    from agents.run_internal import tool_actions, tool_execution
    from openai import _models

InvocationResult: Final = agents.tool._FunctionToolInvocationResult
construct_type: Final = _models.construct_type
format_failure: Final = getattr(tool_execution, _FORMAT_FAILURE)
format_shell_error: Final = tool_actions.format_shell_error  # type: ignore[attr-defined]


def is_agent_tool(tool: object) -> bool:
    """Whether ``Agent.as_tool`` has made this tool."""
    return isinstance(tool, agents.FunctionTool) and tool._is_agent_tool


def agent_behind(target: object) -> Any:
    """The agent that a handoff or a tool leads to, or None."""
    if isinstance(target, agents.Handoff):
        return target._agent_ref and target._agent_ref()
    if isinstance(target, agents.FunctionTool):
        return target._agent_instance
    return target if isinstance(target, agents.Agent) else None


def has_default_error_function(tool: agents.FunctionTool) -> bool:
    """Whether the program has left it to the SDK what the model reads about this tool's errors."""
    return agents.tool.resolve_function_tool_failure_error_function(tool) is agents.default_tool_error_function


def install(
    *,
    run: Callable[..., Any],
    run_streamed: Callable[..., Any],
    get_model: Callable[..., Any],
    function_tool: Callable[..., Any],
    check_call: Callable[..., Any],
    check_result: Callable[..., Any],
    tool_failure: Callable[..., Any],
    tool_error: Callable[..., Any],
    built_in_tool: Callable[..., Any],
) -> None:
    """Wrap the runner's functions. Each argument is a wrapper for `patch`."""
    patch(AgentRunner, "run", run)
    patch(AgentRunner, "run_streamed", run_streamed)
    patch(agents.Agent, "get_prompt", building_prompt)
    patch(agents.Agent, "get_system_prompt", building_prompt)
    for getter in _model_getters():
        module, name = getter.split(":")
        patch(pkgutil.resolve_name(module), name, get_model)
    patch(tool_execution, _INVOKE, function_tool)
    patch(tool_execution, _CHECK_CALL, check_call)
    patch(tool_execution, _CHECK_RESULT, check_result)
    patch(tool_execution, _FORMAT_FAILURE, tool_failure)
    patch(agents.tool, _FORMAT_FAILURE, tool_error)
    for action, field in _ACTIONS.items():
        patch(getattr(tool_actions, action), "execute", partial(built_in_tool, field))
