"""Makes turns run without a script, as on accepted code, as `Options.scripts` asks."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.context import Context
from participant.agents.steps.nested import InnerContext
from participant.runtime.execution.replay.records import RunRecords
from simulations.world.patcher import Patcher

if TYPE_CHECKING:
    from contextlib import ExitStack

    from simulations.cluster.cluster import SimulatedCluster


def omit_scripts(cluster: SimulatedCluster, stack: ExitStack) -> None:
    """Patch the product until the stack is closed."""
    if cluster.options.scripts == "all":
        return
    patcher = Patcher()
    stack.callback(patcher.undo)
    for context in (Context, InnerContext):
        patcher.method(context, "has_script", lambda _: property(lambda _context: False))
    patcher.method(RunRecords, "tolerates_edits", lambda _: property(lambda _records: True))
