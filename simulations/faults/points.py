"""The named points of the protocol at which a fault can strike."""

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
"""Points at which a process can be made to crash: all of `protocol.system.failpoints`, in the order of an epoch, then the journal's."""


SEALED_POINTS: Final = (
    "tombstone.before_put",
    "tombstone.after_put",
    "forsake.before_propose",
    "forsake.applied",
)
"""Points of a leader that forsakes a sealed epoch, in order. The fault `store-rot-sealed` causes it."""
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
"""Points in worlds with recovery, in the order of a rollback."""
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
"""Points of steps, outputs and logged input. Only the workload `orders` has them."""
TURN_POINTS: Final = (
    "turns.before_replay",
    "turns.base_written",
    "log.before_truncate",
)
"""Points of logs of turns."""
NOT_IN_WORLDS: Final = ("sink.", "retire.", "collector.")
"""Beginnings of the points that no simulated participant passes: sinks of the product."""
