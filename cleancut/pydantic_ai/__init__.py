"""The pydantic-ai adapter. `kind` hosts an agent as conversations, and `Cleancut` runs one in your own handler."""

from __future__ import annotations

from cleancut.pydantic_ai.pinned import FRAMEWORK

with FRAMEWORK.importing():
    from cleancut.pydantic_ai.capability import Cleancut
    from cleancut.pydantic_ai.conversation import kind

__all__ = ["Cleancut", "kind"]
