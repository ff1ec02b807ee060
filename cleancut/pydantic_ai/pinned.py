"""Every private name of pydantic-ai that the adapter uses, and the differences between its versions."""

# ruff: noqa: ANN401 - pydantic-ai's private types and methods

from __future__ import annotations

import inspect
import sys
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Iterator
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakValueDictionary

from cleancut.adapters.patches import patch, replace
from cleancut.adapters.pinned import INFERRED_NAME
from cleancut.adapters.tool_errors import note_handled
from cleancut.adapters.values import is_user_defined
from cleancut.adapters.versions import Framework
from participant.agents.library_patches import install_permanently

_BASE: Final = "pydantic_ai.durable_exec:BaseDurabilityCapability"
FRAMEWORK: Final = Framework(
    package="pydantic-ai-slim",
    oldest="2.68.0",
    newest="2.86.0",
    extra="pydantic-ai",
    hooks={
        "pydantic_ai:Agent._prepare_run": ("capabilities", "run_id", "deps", "message_history", "output_type"),
        "pydantic_ai:Agent._infer_name": ("function_frame",),
        "pydantic_ai.tool_manager:ToolManager.execute_tool_call": ("validated",),
        "pydantic_ai.tool_manager:ToolManager.validate_tool_call": (),
        "pydantic_ai._system_prompt:SystemPromptRunner.run": (),
        "pydantic_ai.direct:_prepare_model": (),
        "pydantic_ai.durable_exec._capability_operation:collect_capability_operations": (),
        f"{_BASE}._bind_capability_operations": ("agent",),
        f"{_BASE}._find_model_id": ("model",),
        f"{_BASE}._model_stream_event_handler": (),
        f"{_BASE}._resolve_model_for_request": ("model_id",),
        f"{_BASE}.get_default_conversation_id": ("run_id",),
        f"{_BASE}.get_default_run_id": (),
    },
)

with FRAMEWORK.importing():
    from pydantic_ai import Agent, ToolDefinition, UserError, direct
    from pydantic_ai._system_prompt import SystemPromptRunner
    from pydantic_ai.agent import AbstractAgent, WrapperAgent
    from pydantic_ai.capabilities import AbstractCapability, WrapperCapability
    from pydantic_ai.capabilities.abstract import leaf_capabilities
    from pydantic_ai.durable_exec import BaseDurabilityCapability
    from pydantic_ai.durable_exec._capability_operation import collect_capability_operations
    from pydantic_ai.tool_manager import ToolManager
    from pydantic_ai.toolsets import AbstractToolset, DynamicToolset

if TYPE_CHECKING:
    from pydantic_ai.models import Model

UNNAMED: Final = "-at-"
"""Separates the class name from the process-specific suffix in a generated capability id."""
_NAMED_BY_RUN: Final = f"{INFERRED_NAME}run__"
_RESPONSE_READERS: Final = frozenset(
    {"_process_response", "_validate_completion", "_process_thinking", "_process_provider_details"}
)
"""Methods of models that subclasses may override, and that a streamed request does not call."""


def wrap_run_start(wrapper: Callable[..., Any]) -> None:
    """Patch the method that every way of running an agent calls with the run's arguments."""
    patch(Agent, "_prepare_run", wrapper)


def wrap_run(wrapper: Callable[..., Any]) -> None:
    """Patch ``run``, and keep its inference of an agent's name from the caller's variables."""
    patch(AbstractAgent, "run", wrapper)
    replace(AbstractAgent, "run", _inferring_name)
    # An agent may first run between two participants, as in a notebook. Nothing shows later that its name is inferred.
    install_permanently(AbstractAgent, "_infer_name", _noting_inferred_name)


def _inferring_name(patched: Callable[..., Any]) -> Callable[..., Any]:
    async def run(self: AbstractAgent[Any, Any], *arguments: Any, **keywords: Any) -> Any:
        if keywords.get("infer_name", True) and self.name is None:
            # The original would search the variables of a patch. It needs the frame that the program has called.
            frame: Any = inspect.currentframe()
            self._infer_name(frame.f_back)
            vars(self)[_NAMED_BY_RUN] = self.name
        return await patched(self, *arguments, **keywords)

    return run


def _noting_inferred_name(original: Callable[..., Any]) -> Callable[..., Any]:
    def infer_name(self: AbstractAgent[Any, Any], *arguments: Any, **keywords: Any) -> None:
        is_unnamed = self.name is None
        original(self, *arguments, **keywords)
        owner = self
        while isinstance(owner, WrapperAgent):
            owner = owner.wrapped
        if is_unnamed:
            vars(owner)[INFERRED_NAME] = self.name

    return infer_name


def wrap_tool_hooks(*, validate: Callable[..., Any], execute: Callable[..., Any]) -> None:
    """Patch the methods around all hooks of a call. A durable capability is innermost, so it misses outer ones."""
    patch(ToolManager, "validate_tool_call", validate)
    patch(ToolManager, "execute_tool_call", execute)


def wrap_prompt_functions(wrapper: Callable[..., Any]) -> None:
    """Patch the method that calls each function for instructions or a system prompt."""
    patch(SystemPromptRunner, "run", wrapper)


def watch_tool_errors() -> None:
    """Note each error, such as a ``ModelRetry``, that becomes the result of a tool's step."""

    async def noting(call: Awaitable[Any]) -> Any:
        try:
            return await call
        except Exception as error:
            note_handled(error)
            raise

    def wrapped(original: Callable[..., Any], call: Awaitable[Any], *more: Any, **named: Any) -> Any:
        return original(noting(call), *more, **named)

    # Which module calls it depends on the version. Without it, a regenerated reply reuses the recorded error.
    for name in ("_toolset", "_base"):
        module = sys.modules.get(f"pydantic_ai.durable_exec.{name}")
        if hasattr(module, "wrap_tool_call_result"):
            patch(module, "wrap_tool_call_result", wrapped)


def legacy_name(agent: Agent[Any, Any]) -> str | None:
    """An agent's name in the digests of release 0.3.0, in which ``run`` inferred none."""
    return None if agent.name == vars(agent).get(_NAMED_BY_RUN) else agent.name


def wrap_direct_model(wrapper: Callable[..., Any]) -> None:
    """Patch the function that returns the model for a request through ``pydantic_ai.direct``."""
    patch(direct, "_prepare_model", wrapper)


def prompts_of(agent: Agent[Any, Any]) -> list[object]:
    """An agent's instructions and system prompts."""
    return [vars(agent).get("_instructions"), vars(agent).get("_system_prompts")]


def has_output_validators(agent: Agent[Any, Any]) -> bool:
    """Whether an agent has an ``output_validator``. A version that keeps them elsewhere counts as having one."""
    return bool(getattr(agent, "_output_validators", True))


def has_response_handlers(fallback: object) -> bool:
    """Whether a fallback or a retry, as a model or a capability, has a function that may refuse a response."""
    predicates = getattr(fallback, "_predicates", None)
    return bool(getattr(predicates, "response_handlers", None) or getattr(fallback, "_response_handlers", None))


def overrides_response_reader(model: Model) -> bool:
    """Whether the program has changed how this model reads a whole response, and has no streaming of its own."""
    own_names = set(vars(model))
    for cls in filter(is_user_defined, type(model).__mro__):
        own_names.update(vars(cls))
    return bool(own_names & _RESPONSE_READERS) and not own_names & {"request_stream", "_process_streamed_response"}


def hints_of(tool: ToolDefinition) -> object:
    """A tool's annotations, in the form of MCP."""
    if hasattr(tool, "annotations"):
        marks = tool.annotations
        return marks and {"readOnlyHint": marks.read_only, "idempotentHint": marks.idempotent}
    # Versions without ToolAnnotations keep an MCP server's hints in the metadata.
    return (tool.metadata or {}).get("annotations")


def capabilities_in(root: AbstractCapability[Any]) -> Iterator[AbstractCapability[Any]]:
    """The capabilities in a tree, including wrappers and what they wrap."""
    for capability in leaf_capabilities(root):
        yield capability
        if isinstance(capability, WrapperCapability):
            yield from capabilities_in(capability.wrapped)


def with_id(toolset: AbstractToolset[Any], name: str | None) -> DynamicToolset[Any]:
    """Wrap any toolset in one that has an id and a class that durable engines accept."""
    wrapper = DynamicToolset[Any](lambda _: toolset, per_run_step=False, id=name)
    if not hasattr(wrapper, "_factory_toolset"):
        # In 2.68 the wrapper forwards neither `for_run` nor `for_run_step`, so the run must hold the toolset itself.
        vars(wrapper)["for_run"] = toolset.for_run
    return wrapper


class InProcessDurability(BaseDurabilityCapability[Any]):
    """The base for an engine that runs operations in the run's own process, so nothing has to be registered."""

    def __init__(self) -> None:
        super().__init__(name="agent")
        self._instances: WeakValueDictionary[str | None, Model] = WeakValueDictionary()
        self._mistake = ""
        """Found when it is bound to an agent, which may be outside a turn. Each run reports it."""

    @abstractmethod
    def _stream_handler(self) -> Any:
        """The handler for the events of a request that the program itself streams, or None."""

    @abstractmethod
    def _before_request(self, model: Model) -> None:
        """Called inside a request's operation, with the model that will be asked."""

    def _model_stream_event_handler(self, *_arguments: Any, **_keywords: Any) -> Any:
        return self._stream_handler()

    def _bind_capability_operations(self, agent: AbstractAgent[Any, Any], *arguments: Any, **keywords: Any) -> None:
        if agent.toolsets:
            return  # This instance only wraps the toolsets of one run.
        unnamed = [leaf for leaf in leaf_capabilities(agent.root_capability) if self._needs_id(leaf)]
        names = [type(capability).__name__ for capability in unnamed]
        for capability, name in zip(unnamed, names, strict=True):
            if isinstance(capability, WrapperCapability):
                self._mistake = (
                    f"the operations of the capability in {name} are no steps, so a crash repeats them. Give it an id="
                )
            elif names.count(name) == 1:
                # Two of one class could swap their records at a deploy. They stay without ids, which the base refuses.
                object.__setattr__(capability, "id", f"{name}{UNNAMED}{id(capability)}")
        super()._bind_capability_operations(agent, *arguments, **keywords)

    def _needs_id(self, capability: AbstractCapability[Any]) -> bool:
        if capability.id is not None or capability is self:
            return False
        if hasattr(self, "_has_unbound_operations"):  # 2.68 lacks it.
            return self._has_unbound_operations(capability)
        return any(map(collect_capability_operations, capabilities_in(capability)))

    # Without these two methods, the base refuses a model instance that is not registered, such as a fallback.

    def _find_model_id(self, model: Model, *arguments: Any, **keywords: Any) -> str | None:
        try:
            return super()._find_model_id(model, *arguments, **keywords)
        except UserError:
            key = f"instance {id(model)}"
            self._instances[key] = model
            return key

    async def _resolve_model_for_request(self, model_id: str | None, *arguments: Any, **keywords: Any) -> Model:
        model = self._instances.get(model_id)
        if model is None:
            model = await super()._resolve_model_for_request(model_id, *arguments, **keywords)
        self._before_request(model)
        return model
