"""The JSON results of applying a command to the coordinators' ledger: what changed, or why it was refused."""

from __future__ import annotations

from typing import Any, TypeAlias

from protocol.errors import UnsupportedVersion

Result: TypeAlias = dict[str, Any]
"""``{"ok": true, ...}`` or ``{"ok": false, "code": ..., "sentence": ...}``; `coordinator.ledger.ledger` has the
codes."""


def yes(**fields: Any) -> Result:  # noqa: ANN401 - JSON values
    """Build a success result."""
    return {"ok": True, **fields}


def no(code: str, text: str, **fields: Any) -> Result:  # noqa: ANN401 - JSON values
    """Build a refusal with an error code and a message."""
    return {"ok": False, "code": code, "sentence": text, **fields}


def understood(result_json: str) -> str:
    """Return the result of an entry, unless this build cannot apply it.

    Raises:
        UnsupportedVersion: A newer build wrote the entry. This process must stop, having applied all earlier ones.
    """
    if '"code":"unsupported-version"' in result_json:  # within a text the quotes would be escaped
        raise UnsupportedVersion(
            "the replicated log holds an entry of a newer build; this one stops before it: install the build that the "
            "other coordinators run, and start again"
        )
    return result_json
