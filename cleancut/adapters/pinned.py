"""Knows which attributes of a framework's agents, graphs and messages matter.

They identify a nested call (`cleancut.adapters.identity`). The prompts and user functions among them are also part of
the code version. No framework lists them publicly, so this module reads attributes, some of them private. It imports no
framework, because a code version must not depend on which adapters are loaded.
"""

from __future__ import annotations

import operator
import re
import sys
import weakref
from collections.abc import Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import is_dataclass
from functools import lru_cache, partial
from types import FunctionType, MethodType
from typing import Any, Final

from cleancut.adapters.values import is_user_defined
from participant.agents.persistence.code_digest import OBJECT_READERS
from participant.agents.steps.heuristics.library_types import RUN_CREDENTIALS

_ATTRIBUTES: Final = {
    "agents": "instructions tools handoffs on_invoke_tool _invoke_tool_impl",
    "langchain_core": "content template prompt messages first middle last bound runnable func coroutine",
    "langgraph": "nodes bound func afunc _tools_by_name",
    "pydantic_ai": (
        "_instructions instruction _system_prompts _system_prompt_functions _function_toolset _user_toolsets "
        "wrapped tools function"
    ),
}
"""By package: the attributes of its classes that lead to prompts and functions."""
_INPUT_ATTRIBUTES: Final = {
    "agents": "params output_type _agent_instance _original_input _context",
    "langchain": "model models tools schema",
    "langchain_core": "afunc",
    "langgraph": "steps writers triggers kwargs config _wrap_tool_call _awrap_tool_call arg",
    "pydantic_ai": (
        "_name _override_name "
        "_model _model_name _settings models model_settings _output_type _output_validators _root_capability "
        "_dynamic_toolsets _override_deps _override_model _override_toolsets _override_tools _override_instructions "
        "_override_model_settings _override_native_tools _override_root_capability"
    ),
}
"""By package: more attributes that are input. Public scalars count too, and all public fields of a dataclass."""
_RUN_STATE: Final = {
    "RunContext": "deps",
    "RunContextWrapper": "context",
    "Runtime": "context",
    "ToolRuntime": "context",
    "AgentRunResult": "output",
    "RunResultBase": "final_output",
}
"""Classes that hold the bookkeeping of a run, and their only attribute that is input."""
_NOT_INPUT: Final = (
    *RUN_CREDENTIALS,
    *("client", "provider", "api_base", "api_url", "base_url", "endpoint", "proxy", "headers", "timeout"),
    *("run_id", "trace_id", "group_id", "trace_metadata", "usage", "callbacks", "run_manager"),
    *("profile", "cache"),
)
"""Suffixes of a framework's attributes and options for connections, tracing and accounting."""
TRACING: Final = re.compile(r"(request|correlation|trace|span|run).?id", re.IGNORECASE)
"""Matches the names of context variables and metadata that have a new value in each attempt."""
_GENERATED_METADATA: Final = ("__", "checkpoint_", "langgraph_", "lc_", "ls_", "versions")
INFERRED_NAME: Final = "__cleancut_inferred_name__"
"""The attribute with the name that pydantic-ai has given an agent, which depends on the code that ran it first."""
_MESSAGE_FIELDS: Final = (
    *("content", "parts", "url", "data", "file_id", "role", "name", "instructions"),
    *("tool_name", "args", "artifact"),
)
"""The other fields of a message hold ids, timestamps and usage."""
_PROMPT_FIELDS: Final = ("instructions", "instruction", "_instructions", "_system_prompts", "template")
_TOOLS: Final = ("agents.FunctionTool", "langchain_core.BaseTool", "pydantic_ai.Tool", "pydantic_ai.ToolDefinition")
_OWN_PACKAGES: Final = ("cleancut.", "participant.", "protocol.")
_OBJECTS_MAX: Final = 2_000
_PROGRAMS: Final[dict[int, list[object]]] = {}


@lru_cache(1024)
def _attributes_of(cls: type) -> tuple[str, ...]:
    packages = dict.fromkeys(str(base.__module__).partition(".")[0] for base in cls.__mro__)
    return tuple(name for package in packages for name in _ATTRIBUTES.get(package, "").split())


def is_framework_object(value: object) -> bool:
    """Whether a value is an instance of a framework's class."""
    cls: Any = type(value)
    return bool(_attributes_of(cls))


def is_framework_class(cls: type) -> bool:
    """Whether a class is, or derives from, a framework's class."""
    return bool(_input_attributes_of(cls))


def is_cleancut_class(cls: type) -> bool:
    """Whether a class is, or derives from, one of Cleancut's classes."""
    return any(str(base.__module__).startswith(_OWN_PACKAGES) for base in cls.__mro__)


def is_message_class(cls: type) -> bool:
    """Whether a class is a framework's message, or a part of one."""
    return str(cls.__module__).startswith(("langchain_core.messages", "pydantic_ai.messages"))


def is_document(value: object) -> bool:
    """Whether a value is one of LangChain's documents, which are plain data."""
    return str(type(value).__module__).startswith("langchain_core.documents")


def is_secret(value: object) -> bool:
    """Whether a value is one of pydantic's secrets, such as a ``SecretStr``."""
    return hasattr(type(value), "get_secret_value")


def is_user_namespace(namespace: dict[str, Any]) -> bool:
    """Whether these are the globals of one of the program's own modules."""
    name = str(namespace.get("__name__"))
    if name.partition(".")[0] in sys.stdlib_module_names or f"{name}.".startswith(_OWN_PACKAGES):
        return False
    file = namespace.get("__file__")
    return name == "__main__" or (file is not None and "-packages" not in str(file))


def is_message_dict(value: object) -> bool:
    """Whether a value is a chat message in the form of a dict."""
    match value:
        case {"role": str(role), "content": _} | {"type": str(role), "content": _}:
            return role in {"user", "human", "assistant", "ai", "system", "developer", "tool"}
        case _:
            return False


def is_system_message(value: object) -> bool:
    """Whether a value is a system message of any framework."""
    match value:
        case dict({"role": str(role)}) | tuple((str(role), _)):
            return role in {"system", "developer"}
        case _:
            return type(value).__name__ in {"SystemMessage", "SystemPromptPart"}


def tool_name(value: Any) -> str:  # noqa: ANN401 - any part of an input
    """Return the name of a framework's tool, or of its definition in a provider's format. Otherwise return ""."""
    cls: Any = type(value)
    if cls is not dict:
        return str(value.name) if _is_tool_class(cls) else ""
    match value:
        case {"type": "function", "function": {"name": str(name), "parameters": dict()}}:
            return name
        case {"name": str(name), "parameters": {"type": "object"}} | {
            "name": str(name),
            "input_schema": {"type": "object"},
        }:
            return name
        case _:
            return ""


@lru_cache(1024)
def _is_tool_class(cls: type) -> bool:
    return any(f"{str(base.__module__).partition('.')[0]}.{base.__name__}" in _TOOLS for base in cls.__mro__)


def behind_tool(tool: object) -> list[object]:
    """Return the functions and the agent that a tool calls, and its metadata."""
    if type(tool) is dict:
        return []
    return [*prompts_and_functions(tool), getattr(tool, "_agent_instance", None), getattr(tool, "metadata", None)]


def prompt_keys(value: object) -> tuple[object, ...]:
    """Return the attributes, keys or indices under which a value may hold a system prompt."""
    if is_system_message(value):
        return "content", 1
    return _PROMPT_FIELDS if is_framework_object(value) else ()


def message_fields(message: object) -> dict[str, Any]:
    """Return what a message says."""
    fields = getattr(message, "__dict__", {})
    said = {name: fields[name] for name in _MESSAGE_FIELDS if fields.get(name) is not None}
    if fields.get("tool_calls"):
        said["tool_calls"] = [(call["name"], call["args"]) for call in fields["tool_calls"]]
    if fields.get("additional_kwargs") and "tool_calls" not in fields:  # in an answer they are the provider's metadata
        said["additional_kwargs"] = fields["additional_kwargs"]
    return said


def input_entries(entries: dict[Any, Any]) -> dict[Any, Any]:
    """Return a dict without what LangGraph generates: the id of a message, and the internals of a node's config."""
    if "content" in entries and is_message_dict(entries):
        return {key: value for key, value in entries.items() if key != "id"}
    if type(entries.get("configurable")) is dict and "checkpoint_ns" in entries["configurable"]:
        return own_config(entries)
    return entries


def own_configurable(configurable: dict[str, Any]) -> dict[str, Any]:
    """Return the entries of LangGraph's ``configurable`` that the program has set."""
    generated = ("__", "checkpoint_", "run_id")
    return {key: value for key, value in configurable.items() if not str(key).startswith(generated)}


def own_config(
    config: Mapping[str, Any], outer: Mapping[str, Any] | None = None, *, legacy: bool = False
) -> dict[str, Any]:
    """Return the ``configurable`` and ``metadata`` that the program has set, without what `outer` has passed on.

    `legacy` is for the records of release 0.4.0, which left out only the very same objects.
    """
    is_inherited = operator.is_ if legacy else _is_same_value
    metadata = {
        key: value
        for key, value in (config.get("metadata") or {}).items()
        if not (str(key).startswith(_GENERATED_METADATA) or TRACING.search(str(key)))
    }
    sections = {"configurable": own_configurable(config.get("configurable") or {}), "metadata": metadata}
    for name, entries in sections.items():
        inherited = (outer or {}).get(name) or {}
        sections[name] = {key: value for key, value in entries.items() if not is_inherited(value, inherited.get(key))}
    return sections


def _is_same_value(value: object, other: object) -> bool:
    """One string or number may come back from a checkpoint as two objects, so those are compared by value."""
    return value is other or (type(value) in {str, bytes, int, float} and type(value) is type(other) and value == other)


def input_options(options: dict[str, Any], *excluded: str) -> dict[str, Any]:
    """Return the options that are input. Unset ones are dropped, since a framework's upgrade may add some."""
    return {
        name: value
        for name, value in options.items()
        if value is not None and name not in excluded and not name.endswith(_NOT_INPUT)
    }


def input_fields(value: object, attributes: dict[str, Any]) -> dict[str, Any]:
    """Select the attributes of a framework's object that are input."""
    cls: Any = type(value)
    for base in cls.__mro__:
        if name := _RUN_STATE.get(base.__name__):
            return {name: attributes.get(name)}
    listed = _input_attributes_of(cls)
    is_record = is_dataclass(cls) or hasattr(cls, "model_dump")
    is_custom = is_user_defined(cls)
    fields = {}
    for name, field in attributes.items():
        if (
            is_custom
            or name in listed
            or (not name.startswith("_") and (is_record or type(field) in (str, int, float, bool)))
        ):
            fields[name] = field.get(None) if type(field) is ContextVar else field
    if INFERRED_NAME in attributes and fields.get("_name") == attributes[INFERRED_NAME]:
        fields["_name"] = None
    fields = {name: field for name, field in fields.items() if not name.startswith(INFERRED_NAME)}
    if not is_custom or any(base.__name__ in {"BaseLanguageModel", "Model"} for base in cls.__mro__):
        fields = {name: field for name, field in fields.items() if not is_secret(field)}  # credentials rotate
    # A LangChain model has its package versions in `metadata`, and a fake one counts its answers in `i`.
    excluded = ("metadata", "i") if hasattr(cls, "_llm_type") else ()
    selected = input_options(fields, *excluded)
    if is_custom:  # the program's own fields are input, whatever they are called
        library_base = next(base for base in cls.__mro__ if not is_user_defined(base))
        library_fields = getattr(library_base, "__pydantic_fields__", ())
        selected |= {name: field for name, field in fields.items() if name not in library_fields}
        # The library's private attributes are caches.
        library_private = getattr(library_base, "__private_attributes__", ())
        private = selected.pop("__pydantic_private__", None) or {}
        selected = {name: field for name, field in (selected | private).items() if name not in library_private}
    return selected


@lru_cache(1024)
def _input_attributes_of(cls: type) -> frozenset[str]:
    packages = (str(base.__module__).partition(".")[0] for base in cls.__mro__)
    names = (name for package in packages for name in _INPUT_ATTRIBUTES.get(package, "").split())
    return frozenset([*names, *_attributes_of(cls)])


def captured_by(function: FunctionType) -> list[object]:
    """Return the default arguments and closure variables of a function."""
    values = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable is not assigned yet
            values.append(cell.cell_contents)
    return values


def prompts_and_functions(root: object) -> list[object]:
    """Return the prompt strings and the user's callables below `root`, in a stable order."""
    results: list[object] = []
    queue: list[Any] = [root]
    seen: set[int] = set()
    for value in queue:
        cls: Any = type(value)
        if cls is str:
            results.append(value)
            continue
        if id(value) in seen or len(seen) > _OBJECTS_MAX:
            continue
        seen.add(id(value))
        if cls in (list, tuple):
            queue.extend(value)
        elif cls is dict:
            queue.extend(value[key] for key in sorted(value, key=str))
        elif cls is FunctionType and not _is_user_function(value):
            # Frameworks keep the system message and the user's function in the closures of their wrappers.
            queue.extend(item for item in captured_by(value) if callable(item) or is_framework_object(item))
        elif cls in (FunctionType, MethodType, partial):
            results.append(value)
        elif _attributes_of(cls):
            fields = getattr(value, "__dict__", {})
            queue.extend(fields[name] for name in _attributes_of(cls) if name in fields)
    return results


def _is_user_function(function: FunctionType) -> bool:
    # `functools.wraps` copies `__module__`, so only the globals show where a wrapper was defined.
    is_wrapper = function.__globals__.get("__name__") != function.__module__
    if is_wrapper or not function.__module__:
        return False
    return is_user_defined(function) and not function.__module__.startswith(_OWN_PACKAGES)


def program_of(root: object) -> list[object]:
    """Return the parts of a hosted agent or graph that determine its code version. They are read only once."""
    key = id(root)
    if key not in _PROGRAMS:
        _PROGRAMS[key] = prompts_and_functions(root)
        weakref.finalize(root, _PROGRAMS.pop, key, None)
    return _PROGRAMS[key]


def _read_for_code_version(value: object) -> list[object]:
    return prompts_and_functions(value) if is_framework_object(value) else []


OBJECT_READERS.append(_read_for_code_version)
