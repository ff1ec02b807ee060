"""Formats a participant's metrics. It serves them on its own port, and an embedded coordinator includes them too."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from coordinator.runtime.api.metrics import Exposition

if TYPE_CHECKING:
    from protocol.measures import Measures

_OF_STATISTICS: Final = {
    "turns_total": ("turns", "Turns that have committed."),
    "turns_failed_total": ("turns_failed", "Attempts of turns that have failed."),
    "turns_cancelled_total": ("turns_cancelled", "Turns that were cancelled."),
    "turns_rejected_total": ("turns_rejected", "Turns that have raised Rejected."),
    "reads_total": ("reads", "Runs of read-only handlers."),
    "steps_total": ("steps_done", "Steps executed."),
    "steps_recorded_total": ("steps_replayed", "Steps and questions replayed from their recorded outcome."),
    "steps_in_doubt_total": ("steps_in_doubt", "Times that a step was found to be in doubt."),
    "steps_running": ("steps_running", "Steps in progress."),
    "questions_open": ("questions_open", "Questions that turns wait for."),
    "dead_letters": ("dead_letters", "Dead letters of the agents here."),
    "agents_asleep": ("agents_asleep", "Agents whose state is only in the store."),
    "mailbox_bytes": ("mailbox_bytes", "Size of the messages in all mailboxes."),
    "backlog_messages": ("backlog_messages", "Messages that wait for agents which are not in memory yet."),
    "backlog_bytes": ("backlog_bytes", "Size of those messages."),
    "outgoing_bytes": ("outgoing_bytes", "Size of the messages that other participants have not acknowledged."),
    "outputs_waiting": ("outputs_waiting", "Outputs that have not reached their sinks."),
    "inputs_total": ("inputs_taken", "Inputs that were written to the log."),
    "inputs_refused_total": ("inputs_refused", "Inputs for which the log had no room."),
    "log_input_bytes": ("inputs_log_bytes", "Size of the input in the log."),
    "log_syncs_total": ("inputs_syncs", "Syncs of the log, or its commits in PostgreSQL."),
    "log_steps": ("effects", "Entries of the effect ledger that are not archived."),
    "own_checkpoints_total": ("own_checkpoints", "Always 0: a long log asks for an epoch."),
    "certificate_expiry_timestamp_seconds": ("certificate_expires_at", "When its first certificate expires."),
    "hook_errors_total": ("hook_errors", "Errors that hooks have raised."),
}
"""Metric name -> (statistics key, help text). A metric is omitted if the participant lacks its key."""


def participant_metrics(measures: Measures) -> bytes:
    """Render the measurements in Prometheus' text format."""
    out = Exposition("participant_")
    for name, (key, text) in _OF_STATISTICS.items():
        if key in measures.statistics:
            (out.counter if name.endswith("_total") else out.gauge)(name, text, measures.statistics[key])
    for name, text, aggregate in (
        ("agents_awake", "Agents in memory.", len),
        ("mailbox_messages", "Messages that are being handled, or wait for it.", sum),
        ("mailbox_longest", "Messages in the longest mailbox.", max),
    ):
        out.gauges(name, text, "kind", {kind: aggregate(lengths) for kind, lengths in measures.mailboxes.items()})
    out.histograms("turn_seconds", "Runs of handlers, with all that they await.", "kind", measures.turns)
    out.histograms("step_seconds", "Attempts of steps.", "step", measures.steps)
    return out.text().encode()
