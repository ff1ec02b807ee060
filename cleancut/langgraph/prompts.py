"""Lets a system prompt that a template from startup has rendered count by that template's name and its variables.

A deploy may then edit the template, as it may edit any other system prompt from startup.
"""

# ruff: noqa: ANN401 - the variables of any template

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from langchain_core.prompts import PromptTemplate, SystemMessagePromptTemplate

from cleancut.adapters.identity.parts import Shape, shape_of
from cleancut.adapters.identity.scope import current_scope
from cleancut.adapters.patches import patch


def _register(template: SystemMessagePromptTemplate, variables: dict[str, Any], text: object) -> None:
    prompt = template.prompt
    # A partial variable may be a function, and the text of an object may show more than its digest covers.
    if type(text) is not str or type(prompt) is not PromptTemplate or prompt.partial_variables:
        return
    used = {name: variables.get(name) for name in prompt.input_variables}
    scope = current_scope()
    if used and scope.definition_of(template) and all(shape_of(value) is Shape.SCALAR for value in used.values()):
        scope.rendered[text] = template, used


def _format(original: Callable[..., Any], template: SystemMessagePromptTemplate, /, **variables: Any) -> Any:
    message = original(template, **variables)
    _register(template, variables, message.content)
    return message


async def _aformat(original: Callable[..., Any], template: SystemMessagePromptTemplate, /, **variables: Any) -> Any:
    message = await original(template, **variables)
    _register(template, variables, message.content)
    return message


def follow_templates() -> None:
    """Wrap the methods that render a system message."""
    patch(SystemMessagePromptTemplate, "format", _format)
    patch(SystemMessagePromptTemplate, "aformat", _aformat)
