"""The wrappers around the SDK's functions forward arguments that a newer release adds."""

import inspect
from functools import partial

import pytest

from cleancut.openai_agents import steps


@pytest.mark.parametrize(
    ("wrapper", "positional", "keywords"),
    [
        (steps._function, (), {"function_tool": 1, "context": 2, "arguments": "{}"}),
        (steps._cancelled, (), {"function_tool": 1, "context": 2, "error": 3}),
        (partial(steps._native, "shell_tool"), (), {"call": 1}),
        (steps._get_model, (1, 2), {}),
        (steps._runner, (1, 2, 3), {}),
        (steps._streamed, (1, 2, 3), {}),
    ],
)
async def test_an_unknown_argument_reaches_the_sdk(wrapper, positional, keywords):
    async def original(*positional, **keywords):
        return positional, keywords

    result = wrapper(original, *positional, **keywords, added=True)
    while inspect.isawaitable(result):
        result = await result
    assert result == (positional, keywords | {"added": True})
