"""Tools that a chat's page runs. A call is a question, so it survives a reload and a crash."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from cleancut.adapters.messages import Say, SayWith
from cleancut.adapters.tools import ask_about, ask_about_blocking

SETTING: Final = "cleancut.browser_tools"
"""The entry of a message's settings with the tools that the application has allowed."""
WANTS_BROWSER: Final = "browser"
"""The ``wants`` of such a question."""


class BrowserTool(msgspec.Struct):
    """A tool as a page declares it."""

    name: str
    description: str = ""
    parameters: dict[str, Any] | None = None

    @property
    def schema(self) -> dict[str, Any]:
        """The JSON Schema of its arguments."""
        return {"type": "object", "properties": {}, **(self.parameters or {})}


class BrowserResult(msgspec.Struct):
    """A page's answer to a call."""

    output: Any = None
    error: str = ""


def browser_tools_of(say: Say | None) -> list[BrowserTool]:
    """The tools that a message brings."""
    declared = say.settings.get(SETTING, []) if isinstance(say, SayWith) else []
    return msgspec.convert(declared, list[BrowserTool])


async def ask_browser(tool: str, call_id: str, arguments: object) -> BrowserResult:
    """Wait until the page has run a call."""
    result: BrowserResult = await ask_about(call_id, _question(tool, arguments), BrowserResult)
    return result


def ask_browser_blocking(tool: str, call_id: str, arguments: object) -> BrowserResult:
    """`ask_browser` for a thread."""
    result: BrowserResult = ask_about_blocking(call_id, _question(tool, arguments), BrowserResult)
    return result


def _question(tool: str, arguments: object) -> dict[str, object]:
    return {"tool": tool, "arguments": arguments, "wants": WANTS_BROWSER}
