"""The functions and classes that the tool analyser (`tool_code`) knows, listed by name to avoid importing frameworks.

A name includes its members: ``math`` covers ``math.floor``. Unlisted code is analysed, or counts as a side effect.
These lists are frozen, like `tool_code`: add no names.
"""

from __future__ import annotations

from typing import Final


def _names(**by_prefix: str) -> frozenset[str]:
    return frozenset(f"{prefix}.{name}" for prefix, names in by_prefix.items() for name in names.split())


GIVE_DATA: Final = {"math", "textwrap", "datetime"} | _names(
    builtins="abs all any bool float format hasattr int isinstance len print range repr round str",
    json="dumps loads",
    re="escape findall split",
    os="getenv",
    time="monotonic perf_counter sleep time",
    uuid="uuid4",
    asyncio="tasks.sleep",
    logging="debug info warning error exception Logger.debug Logger.info Logger.warning Logger.error Logger.exception",
    logfire="_internal.main.Logfire.debug _internal.main.Logfire.info _internal.main.Logfire.span",
    agents="items.ItemHelpers model_settings run_config.RunConfig agent.Agent tracing.create",
    langchain_core="messages prompts output_parsers",
    langgraph="types.Command types.Send types.interrupt",
    pydantic_ai="messages settings usage",
)
"""Calls that only compute or log, and return plain data."""
PASS_ON: Final = _names(
    builtins="dict enumerate frozenset getattr list max min next reversed set sorted sum tuple zip",
    asyncio="runners.run tasks.as_completed tasks.create_task tasks.gather tasks.wait_for timeouts.timeout",
    copy="copy deepcopy",
    typing="cast",
)
"""Calls that only compute, but whose result may contain their arguments."""
STEPS: Final = _names(
    cleancut=(
        "adapters.tools.approval adapters.tools.approved adapters.tools.tool_step adapters.tools.tool_step_blocking"
    ),
    participant="agents.context.Context agents.usage.report_usage",
)
"""Calls whose effects are all recorded."""
RUNS: Final = _names(
    agents="run.Runner.run run.Runner.run_sync",
    langgraph="pregel.main.Pregel.invoke pregel.main.Pregel.ainvoke",
    langchain_core=(
        "language_models.chat_models.BaseChatModel.invoke language_models.chat_models.BaseChatModel.ainvoke"
    ),
    pydantic_ai="agent.abstract.AbstractAgent.run agent.abstract.AbstractAgent.run_sync",
)
"""Agent runs that are recorded as steps, and whose adapter calls `run_has_ended` before they return."""
OTHER_RUNS: Final = _names(
    cleancut="adapters.models.model_step adapters.models.model_step_blocking",
    langgraph="pregel.main.Pregel.stream pregel.main.Pregel.astream",
    langchain_core=(
        "language_models.chat_models.BaseChatModel.stream language_models.chat_models.BaseChatModel.astream"
    ),
    pydantic_ai=(
        "agent.abstract.AbstractAgent.run_stream agent.Agent.iter direct.model_request direct.model_request_sync"
    ),
)
"""Agent runs that are recorded as steps, but whose completion is not recorded."""

MODEL: Final = "langchain_core.language_models.chat_models.BaseChatModel"
_GRAPH: Final = "langgraph.pregel.main.Pregel"
MAKERS: Final = {
    "deepagents.graph.create_deep_agent": _GRAPH,
    "langchain.agents.factory.create_agent": _GRAPH,
    "langchain.chat_models.base.init_chat_model": MODEL,
    "langgraph.prebuilt.chat_agent_executor.create_react_agent": _GRAPH,
    "participant.agents.hosting.running.current": "participant.agents.context.Context",
    "pydantic_ai.agent.Agent": "pydantic_ai.agent.Agent",
}
"""Factories without side effects, mapped to the class that they return."""
CHAINS: Final = {
    "RunnableSequence": "steps",
    "RunnableWithFallbacks": "runnables",
    "RunnableBindingBase": "bound",
}
"""LangChain classes that only run their members, mapped to the attribute that holds the members."""
CONFIGURE: Final = frozenset({"bind", "bind_tools", "with_config", "with_retry", "with_structured_output"})
"""LangChain methods that return the same model or graph with other settings."""

OF_ANYTHING: Final = frozenset(
    {"endswith", "isoformat", "lower", "model_dump", "model_dump_json", "splitlines", "startswith", "strip", "upper"}
)
"""Methods that only read, whichever class has them."""
OF_DATA: Final = (
    OF_ANYTHING
    | {*dir(str), "copy", "get", "items", "keys", "values", "strftime"}
    | {"all_messages", "new_messages", "usage", "get_output", "stream_text", "final_output_as", "to_input_list", "text"}
)
"""Methods that only read a text, a collection, or the result of a run."""
OF_COLLECTIONS: Final = OF_DATA | {*dir(list), *dir(dict), *dir(set)}


def name_of(thing: object) -> str:
    """The module and the name of a function or a class."""
    module = getattr(thing, "__module__", None) or getattr(getattr(thing, "__self__", None), "__module__", "")
    return f"{module}.{getattr(thing, '__qualname__', '')}"


def is_among(name: str, names: frozenset[str] | set[str]) -> bool:
    """Whether this dotted name or one of its parents is listed."""
    return bool(name) and (name in names or is_among(name.rpartition(".")[0], names))
