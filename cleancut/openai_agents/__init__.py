"""The OpenAI Agents SDK adapter. `kind` hosts an SDK agent as conversations, and `run` runs one in your handler."""

from __future__ import annotations

import os
from importlib.util import find_spec

_found = find_spec("agents")
if _found and _found.origin and not os.path.isfile(os.path.join(os.path.dirname(_found.origin), "run_config.py")):
    raise ImportError(
        f"{_found.origin} hides the OpenAI Agents SDK, whose package is also called 'agents'. Rename yours, for "
        "example to 'team', and change the lines that import it",
        name="agents",
        path=_found.origin,
    )

from cleancut.openai_agents.pinned import FRAMEWORK  # noqa: E402 - it imports the SDK

with FRAMEWORK.importing():
    from cleancut.openai_agents.approvals import nested_approvals
    from cleancut.openai_agents.conversation import kind, run, run_streamed

__all__ = ["kind", "nested_approvals", "run", "run_streamed"]
