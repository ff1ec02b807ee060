"""Publishes a workflow's data while its turn runs.

A replay passes the values that its earlier runs have published. Readers must not see those again, nor any value of a
run that is about to be held. So the newest value waits until the run has caught up.
"""

from __future__ import annotations

from functools import partial
from itertools import chain
from typing import TYPE_CHECKING

from participant.agents.workflows.status import DATA_POSITION, data_entry, publication_of
from protocol.epochs.journal import DATA_FIELD

if TYPE_CHECKING:
    from participant.runtime.execution.replay.exact import ExactReplay
    from participant.runtime.execution.replay.run import HandlerRun
    from participant.runtime.execution.workflows.exchanges import Exchanges
    from participant.runtime.execution.workflows.sending import Sender
    from participant.workflows.data import DataCell


class DataPublisher:
    """The ``set_data`` calls of one run."""

    def __init__(self, run: HandlerRun, sender: Sender, exchanges: Exchanges) -> None:
        self._run = run
        self._sender = sender
        self._exchanges = exchanges
        self._host = run.context.host
        self._count = 0
        self._waiting: bytes | None = None
        self._queued: bytes | None = None
        """The newest value that this run has handed to its sender."""

    @property
    def _exact(self) -> ExactReplay:
        assert self._run.exact is not None, "a workflow that publishes data has a script"
        return self._run.exact

    @property
    def _cell(self) -> DataCell:
        cell: DataCell = self._host.state.cells[DATA_FIELD]
        return cell

    def set(self, value: object) -> None:
        """Publish a copy of a value, now or once the replay has caught up. Raises `Unsavable`."""
        self._waiting = self._cell.encode(value)
        self._count += 1
        self._exact.after_replay[DATA_FIELD] = self._publish_unless_replaying
        # A retry or edited code may set fewer values. Only its next request shows that no later one follows.
        if self._count >= self._published()[0]:
            self._publish_unless_replaying()

    def _publish_unless_replaying(self) -> None:
        if not self._is_replaying():
            self.flush()

    def _is_replaying(self) -> bool:
        run = self._run
        if self._exact.is_behind:
            return True
        if run.history.failures:  # a retry has no binding script, and may take another path
            return self._has_records_left()
        # The script ends at its last request, but the earlier run may have published after that.
        count, code_version = self._published()
        return self._count < count and (code_version == run.records.code_version or bool(run.history.ahead))

    def _has_records_left(self) -> bool:
        """``repeatable`` steps do not count. A retry never comes to the notice about its last attempt's error."""
        unmatched = self._run.records.matcher.unmatched
        left = chain(unmatched, self._run.history.ahead)
        return any(position not in unmatched or not unmatched[position].traits.repeatable for position in left)

    def _published(self) -> tuple[int, int]:
        """Return the count and the code version of the turn's latest publication."""
        entry = self._run.records.journal.get(DATA_POSITION)
        return (0, 0) if entry is None else publication_of(entry)

    def flush(self) -> None:
        """Queue the value that waits, if any. The end of a round calls this too."""
        encoded, self._waiting = self._waiting, None
        if encoded is None:
            return
        self._exact.after_replay.pop(DATA_FIELD, None)
        if encoded != (self._queued or self._cell.stored):
            self._queued = encoded
            # Like a send, it follows the records of what has led to it. So no crash can make a replay contradict it.
            self._sender.in_order(partial(self._write, encoded, self._count))

    def _write(self, encoded: bytes, count: int) -> None:
        context = self._run.context
        self._cell.publish(encoded)
        entry = data_entry(context.turn_id, encoded, count, self._run.records.code_version, self._exchanges.wall())
        self._exchanges.write(self._host, entry)
