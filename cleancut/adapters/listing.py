"""Builds the list of a kind's tools and nodes for ``cleancut check``, from the same rules that its runs use."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cleancut.adapters.tool_spec import tool_spec_of
from participant.agents.steps.interruptions import Interruption, Interruptions

if TYPE_CHECKING:
    from cleancut.adapters.tools import CutOff, ToolRules


def describe_tool(name: str, function: object, rule: CutOff, rules: ToolRules) -> Interruption:
    """Explain the `rule` that `ToolRules.of` has returned for a tool."""
    if (spec := tool_spec_of(function)) is not None:
        if spec.once_rule is not None:
            return Interruption("tool", name, spec.once_rule, "declared with @once")
        return Interruption("tool", name, "resume", "it calls another agent")
    if name in rules.declared or "*" in rules.declared:
        return Interruption("tool", name, rule, "declared in cut_off=")
    if rule == "repeat":
        return Interruption("tool", name, rule, "known to be safe to repeat")
    reading = getattr(rule, "reading", None)
    if reading is None or not reading.is_resumable:
        return Interruption("tool", name, "doubt", "no rule", needs_rule=True)
    if reading.act:
        return Interruption("tool", name, "resume", f"only during its agent's run; in doubt at {reading.act}")
    return Interruption("tool", name, "resume", "it only runs agents")


def describe_toolset(name: str, rules: ToolRules) -> Interruption:
    """Describe a source of tools that are known only during a run, such as an MCP server."""
    if "*" in rules.declared:
        return Interruption("toolset", name, rules.declared["*"], "unless cut_off= names the tool")
    reason = "unless the tool has a rule, or is marked read-only or idempotent"
    return Interruption("toolset", name, "doubt", reason, needs_rule=True)


def listing(items: list[Interruption], rules: ToolRules) -> Interruptions:
    """Remove duplicates, and add the ``cut_off=`` to paste."""
    cut_off: dict[str, str] = {item.name: "doubt" for item in items if item.needs_rule and item.type == "tool"}
    cut_off.update(rules.declared)
    return Interruptions(list(dict.fromkeys(items)), cut_off)
