"""Makes the product record turns as release 0.8.0 did by default.

Only the records are imitated. The tests in ``compat/`` open what the real releases have written.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.context import Context
from participant.agents.replay.history import Standing
from participant.agents.steps.nested import InnerContext
from participant.legacy.adoption import LEVEL_0
from participant.runtime.execution.replay import identities, records

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def install_old_release(patcher: Patcher) -> None:
    """Write no script, no standing, and the old digests of bound values. To undo the patches is to upgrade."""
    for context in (Context, InnerContext):
        patcher.method(context, "has_script", lambda _: property(lambda _context: False))
    patcher.method(records, "standing_of", lambda _: lambda *_facts: Standing.UNKNOWN)
    patcher.method(identities, "EXACT", lambda _: LEVEL_0)
