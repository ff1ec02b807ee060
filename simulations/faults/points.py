"""The named failpoints (`protocol.system.failpoints`) at which the simulator can trigger a fault."""

from __future__ import annotations

from typing import Final

POINTS: Final = (
    "local.frozen",
    "local.encoded",
    "pack.before_put",
    "pack.after_put",
    "snapshot.before_put",
    "snapshot.after_put",
    "report.before_send",
    "report.after_send",
    "start.before_propose",
    "start.applied",
    "order.sent",
    "reports.before_propose",
    "reports.applied",
    "cut.before_assemble",
    "cut.assembled",
    "seal.before_propose",
    "seal.applied",
    "manifest.before_put",
    "manifest.after_put",
    "commit.before_propose",
    "commit.applied",
    "commit.announced",
    "abort.before_propose",
    "abort.applied",
    "journal.before_sync",
    "journal.after_sync",
    "journal.before_vote_sync",
    "journal.before_rewrite",
    "file.before_rename",
    "file.after_rename",
    "journal.after_rewrite",
)
"""Failpoints available in every run: those of an epoch in protocol order, then those of the coordinator's journal."""


SEALED_POINTS: Final = (
    "tombstone.before_put",
    "tombstone.after_put",
    "forsake.before_propose",
    "forsake.applied",
)
"""Failpoints of a leader that abandons a sealed epoch, in order. The `store-rot-sealed` fault leads there."""
RECOVERY_POINTS: Final = (
    "rollback.before_propose",
    "rollback.applied",
    "fence.before_raise",
    "fence.after_raise",
    "restore.sent",
    "restore.halted",
    "restore.entered",
    "restore.before_read",
    "restore.loaded",
    "restored.after_send",
    "restored.applied",
)
"""Failpoints of a rollback, in order. They need `Options.recovery`."""
OUTSIDE_POINTS: Final = (
    "log.before_append",
    "log.before_sync",
    "log.after_sync",
    "log.before_rotate",
    "log.after_rotate",
    "output.before_deliver",
    "output.after_deliver",
    "input.durable",
    "effect.before_claim",
    "effect.claimed",
    "effect.called",
    "effect.before_record",
    "effect.recorded",
)
"""Failpoints of steps, outputs and logged input, for workloads with external effects such as `orders`."""
TURN_POINTS: Final = (
    "turns.before_replay",
    "turns.base_written",
    "log.before_truncate",
)
"""Failpoints of the turn log."""
NOT_IN_WORLDS: Final = ("sink.", "retire.", "collector.")
"""Prefixes of the failpoints that the simulator does not target, such as those in the production sinks."""
