"""Read-only access to the effect ledger, turn log and input log in a participant's local folder, for the CLI.

The participant may be running. If its log grows during a read, the read ends at the last complete batch. If records
are deleted meanwhile, the read restarts. The folder may still have the three separate logs of an earlier release.
The functions also accept database rows (`StoredRows`) in place of a folder.
"""

from __future__ import annotations

import os
from contextlib import closing, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeAlias, cast

from participant.agents.hosting.host import decode_envelope
from participant.agents.replay.history import is_dormant
from participant.agents.steps.courses import errors_of_doubts
from participant.agents.steps.interrupted import (
    is_abandoned_tool,
    needing_no_decision,
    resumable_tools,
    retries_by_itself,
)
from participant.agents.steps.unknown_outcomes import describe_doubt
from participant.effects.documents import MARKS_SEARCHED, Marks, cursor, shown_effect, shown_question, standing
from participant.effects.entries import Kind, State, plain_name
from participant.effects.ledger import EffectLedger, decode_changes
from participant.legacy.old_logs import old_batches
from participant.logs import inputs
from participant.logs.later_input import InputFilter, cuts_in, later_inputs
from participant.logs.parts import PartName
from participant.logs.segment import Batch, CorruptLog
from participant.logs.turns.history import agent_history
from participant.logs.turns.records import EndedRecord, HistoryRecord, Record, TurnRecord, decode_records, history_in
from participant.runtime.offline.stored_rows import RowRecords, StoredRows
from participant.runtime.persistence.disk.folder import OWNER_NAME, read_redirect, refuse_newer_format, store_error
from participant.runtime.persistence.disk.log_files import LogFiles
from participant.runtime.persistence.disk.turn_base import BASE_NAME
from participant.runtime.persistence.ledgers.archiver import ARCHIVE_FILE
from participant.runtime.persistence.ledgers.local_ledger import NAME_FILE
from participant.runtime.persistence.ledgers.view import LedgerView
from protocol.control.operator_requests import IN_DOUBT, RETRYING, Page, cursor_of, page_of
from protocol.errors import ObjectCorrupt, StoreError
from protocol.history.records import FORGOTTEN, Turn, decode_turn
from protocol.offline.reader import input_position
from protocol.system.files import FolderFiles
from protocol.system.folder import LOG_NAME, OLD_LOG_NAMES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from protocol.envelope import Envelope
    from protocol.ports import ObjectStore
    from protocol.restore.ancestry import LeftOut
    from protocol.restore.plan import LaterInputs

TRIES: Final = 20
"""The maximum number of attempts to read a log that keeps changing."""
EFFECTS: Final = PartName.EFFECTS
TURNS: Final = PartName.TURNS

Logs: TypeAlias = Path | StoredRows


class _Records:
    """One part of the log in a participant's folder."""

    def __init__(self, participant: Path, part: PartName) -> None:
        folder = _folder_of(participant, part)
        self.where = str(folder)
        self._part = part
        self._old = FolderFiles(folder) if folder.name != LOG_NAME and folder.is_dir() else None
        self.log = LogFiles(FolderFiles(folder), None)
        if folder.name == LOG_NAME:
            self.log.open()

    def batches(self) -> Iterable[Batch]:
        """Return all retained batches."""
        if self._old is not None:
            return old_batches(self._old, self._part, None)
        return self.log.read(self._part, self.log.extent(self._part).first - 1)

    def newest_first(self, before: int) -> Iterator[Iterable[Batch]]:
        """Yield each segment's batches, newest segment first, so recent turns are found without a full scan."""
        if self._old is not None:
            yield self.batches()
        end = self.log.extent(self._part).next
        for first in reversed(self.log.first_record_numbers(self._part)):
            if not before or first < before:
                yield self.log.read(self._part, first - 1, end)
            end = first


def participants_in[L: Logs](folder: L) -> list[L]:
    """List the participant folders under `folder`, or `folder` itself if it belongs to a participant.

    Raises:
        StoreError: There is no such folder.
    """
    return cast("list[L]", folder.participants() if isinstance(folder, StoredRows) else _folders_in(folder))


def is_here(participant: Logs) -> bool:
    """Whether this contains a participant's log, rather than a pointer to its new location."""
    return participant.is_dir() and (isinstance(participant, StoredRows) or read_redirect(participant) is None)


def _folders_in(folder: Path) -> list[Path]:
    try:
        if _is_participant(folder):
            return [folder]
        return sorted(path for path in folder.iterdir() if path.is_dir() and _is_participant(path))
    except OSError as error:
        raise store_error("open", str(folder), error) from error


def effects_page(
    folder: Logs, *, in_doubt: bool = False, agent: str = "", before: str = "", limit: int = 100
) -> dict[str, Any]:
    """List the steps under a folder, newest first. A live participant's running steps are shown as in doubt.

    Raises:
        ObjectCorrupt: A log is damaged.
        StoreError: It cannot be read, or there is none.
    """
    rows: list[tuple[Any, dict[str, Any]]] = []
    oldest = cursor_of(before)
    participants = _with_log(folder, EFFECTS)
    for participant in participants:
        with whole_effects(participant) as view:
            entries = list(view.recent.values()) if in_doubt else view.newest_steps(oldest, agent, limit)
            newer = view.newest_steps(None, agent, MARKS_SEARCHED) if before else []
            marks = Marks([*entries, *newer])
            errors = errors_of_doubts(view.recent.values())
            resumable = resumable_tools((entry.name for entry in view.recent.values()), view.recent.values())
            harmless = needing_no_decision([*filter(is_abandoned_tool, entries)], view.of_agent)
        for entry in entries:
            if entry.kind is not Kind.STEP or (agent and entry.agent != agent):
                continue
            needs_no_end = is_dormant(entry) or entry.token in harmless
            status = "" if needs_no_end else standing(entry, entry.participant, (), {})
            if retries_by_itself(entry, resumable):
                status = RETRYING
            if (in_doubt and status != IN_DOUBT) or (oldest is not None and cursor(entry) >= oldest):
                continue
            row = shown_effect(marks.applied_to(entry, status), status)
            if status and entry.claim_id in errors:
                error, course = errors[entry.claim_id]
                row["why"] = f"`{plain_name(entry.name)}` {describe_doubt(error, is_refusal=course.is_refusal)}."
            rows.append((cursor(entry), row))
    rows.sort(key=lambda row: row[0], reverse=True)
    page = page_of((row for _, row in rows), limit)
    return {"effects": page.rows, "more": page.more, "participants": [logs.name for logs in participants]}


def questions_page(folder: Logs, *, agent: str = "", before: str = "", limit: int = 100) -> dict[str, Any]:
    """Questions without an answer in the effect ledgers under a folder, newest first.

    Raises:
        ObjectCorrupt: A log is damaged.
        StoreError: It cannot be read, or there is none.
    """
    oldest = cursor_of(before)
    participants = _with_log(folder, EFFECTS)
    entries = [
        entry
        for logs in participants
        for entry in read_effects(logs).entries.values()
        if entry.kind is Kind.QUESTION and entry.state is State.CLAIMED and entry.closed_after < 0
        if (not agent or entry.agent == agent) and (oldest is None or cursor(entry) < oldest)
    ]
    entries.sort(key=cursor, reverse=True)
    page = page_of((shown_question(entry, waits=False, expires_in=None) for entry in entries), limit)
    return {"questions": page.rows, "more": page.more, "participants": [logs.name for logs in participants]}


@contextmanager
def whole_effects(participant: Logs, ledger: EffectLedger | None = None) -> Iterator[LedgerView]:
    """Open a view of the effect ledger, including its archive. `ledger` may be an earlier `read_effects` result."""
    from participant.runtime.persistence.ledgers.archive import Archive

    ledger = ledger or read_effects(participant)
    if isinstance(participant, StoredRows):
        yield LedgerView(ledger.entries, cast("Archive", participant.steps))
        return
    path = _folder_of(participant, EFFECTS) / ARCHIVE_FILE
    with closing(Archive(path, ledger.archived)) if ledger.archived else nullcontext() as archive:
        yield LedgerView(ledger.entries, archive)


def read_effects(participant: Logs) -> EffectLedger:
    """The effect ledger in a participant's folder, without archived entries.

    Raises:
        ObjectCorrupt: The ledger is damaged.
        StoreError: The ledger cannot be read.
    """

    def read(files: _Records | RowRecords) -> EffectLedger:
        ledger = EffectLedger()
        for batch in files.batches():
            try:
                for change in decode_changes(batch.body):
                    ledger.apply(change)
            except (ValueError, KeyError) as error:
                raise ObjectCorrupt(
                    "get", files.where, f"cannot decode the records from {batch.first} on: {error!r}"
                ) from None
        return ledger

    return participant.open_effects() if isinstance(participant, StoredRows) else _read(participant, EFFECTS, read)


def history_page(participant: Logs, agent: str, *, before: int = 0, limit: int = 50) -> Page:
    """Return an agent's newest turns from a participant's turn log, oldest first.

    Args:
        participant: The participant's folder.
        agent: The agent's id.
        before: Number of a record. Only older turns are returned; 0: up to the newest.
        limit: The highest number of turns.

    Raises:
        ObjectCorrupt: The log is damaged.
        StoreError: It cannot be read.
    """

    def read(files: _Records | RowRecords) -> Page:
        page = page_of(_newest_first(files, agent, before), limit)
        page.rows.reverse()
        return page

    return _read(participant, TURNS, read)


def history_document(folder: Logs, agent: str, *, before: int = 0, limit: int = 50) -> dict[str, Any] | None:
    """Search all participants with `history_page`. Returns an API document, or None if the agent has no turns.

    Raises:
        ObjectCorrupt: A log is damaged.
        StoreError: It cannot be read, or there is none.
    """
    for participant in _with_log(folder, TURNS):
        page = history_page(participant, agent, before=before, limit=limit)
        if page.rows:
            return {"agent": agent, "participant": participant.name, "turns": page.rows, "more": page.more}
    return None


def history_records(folder: Logs, name: str) -> list[Turn]:
    """Return logged history records, which the store may still lack: tombstones, and those that contain `name`.

    Raises:
        ObjectCorrupt: A log is damaged.
        StoreError: It cannot be read.
    """
    needles: tuple[bytes, ...] = name.encode(errors="replace"), FORGOTTEN.encode()
    with suppress(ValueError):  # an input without a token has only its id
        needles += (bytes.fromhex(name),)

    def read(files: _Records | RowRecords) -> list[Turn]:
        return [
            decode_turn(record) for record in history_in(files.batches()) if any(needle in record for needle in needles)
        ]

    logs = (
        [participant for participant in participants_in(folder) if _has(participant, TURNS)] if folder.is_dir() else []
    )
    return [turn for participant in logs for turn in _read(participant, TURNS, read)]


def logged_agents(folder: Path) -> list[dict[str, Any]]:
    """Agents that have turns in the logs under a folder.

    Raises:
        ObjectCorrupt: A log is damaged.
        StoreError: It cannot be read, or there is none.
    """
    rows = []
    for participant in _with_log(folder, TURNS):
        for agent, (turns, at) in sorted(_read(participant, TURNS, _agents).items()):
            rows.append(
                {"agent": agent, "participant": participant.name, "turns": turns, "last_turn_at_ms": at // 1_000_000}
            )
    return rows


def records_after(participant: Logs, position: int, *, turns: bool = False) -> list[Record]:
    """Return the turn log records after `position`, including turns only if `turns`. Raises like `history_page`."""
    left_out = HistoryRecord if turns else (TurnRecord, HistoryRecord)

    def read(files: _Records | RowRecords) -> list[Record]:
        return [
            record
            for batch in files.batches()
            for number, record in enumerate(decode_records(batch.body), batch.first)
            if number > position and not isinstance(record, left_out)
        ]

    return _read(participant, TURNS, read)


def later_input(folder: Logs, epoch: int, rules: Sequence[LeftOut]) -> dict[str, LaterInputs | str]:
    """Return each participant's input after an epoch, for a restore preview. Raises like `history_page`."""

    def read(logs: Logs) -> LaterInputs:
        return _read(
            logs,
            PartName.INPUTS,
            lambda files: later_inputs(lambda: inputs.numbered(files.batches(), files.where), epoch, rules, logs.name),
        )

    return {
        logs.name: read(logs) if is_here(logs) else "its log is not in this folder"
        for logs in (participants_in(folder) if folder.is_dir() else ())
    }


def lacking_input(folder: Logs, store: ObjectStore, epoch: int) -> tuple[str, ...]:
    """Return the participants whose logs no longer have all input after an epoch. Raises like `history_page`."""

    def first_position(files: _Records | RowRecords) -> int:
        return next((batch.first for batch in files.batches()), 0)

    if not folder.is_dir():
        return ()
    lacking = []
    for logs in filter(is_here, participants_in(folder)):
        position = input_position(store, epoch, logs.name) if epoch else 0
        if position is not None and _read(logs, PartName.INPUTS, first_position) > position + 1:
            lacking.append(logs.name)
    return tuple(lacking)


def inputs_after(participant: Logs, position: int, rules: Sequence[LeftOut] = ()) -> list[Envelope]:
    """The messages in a participant's input log after this position, as they would enter. Raises as `history_page`."""

    def read(files: _Records | RowRecords) -> list[Envelope]:
        def records() -> Iterator[tuple[int, inputs.LogRecord]]:
            return inputs.numbered(files.batches(), files.where)

        sieve = InputFilter(rules, cuts_in(records, {rule.epoch for rule in rules}), participant.name)
        return [
            sieve.marked(number, (decode_envelope(record.envelope), record.envelope))[0]
            for number, record in records()
            if number > position and isinstance(record, inputs.InputRecord)
        ]

    return _read(participant, PartName.INPUTS, read)


def logged_sinks(participant: Path) -> set[str]:
    """Names of the sinks to which the turns in a participant's log have emitted. Raises as `history_page`."""

    def read(files: _Records | RowRecords) -> set[str]:
        records = (record for batch in files.batches() for record in decode_records(batch.body))
        return {output[1] for record in records if isinstance(record, TurnRecord) for output in record.outputs}

    return _read(participant, TURNS, read)


def has_turn_log(participant: Path) -> bool:
    """Whether a participant's folder has a turn log."""
    return read_redirect(participant) is None and _has(participant, TURNS)


def _agents(files: _Records | RowRecords) -> dict[str, tuple[int, int]]:
    totals: dict[str, tuple[int, int]] = {}
    for batch in files.batches():
        try:
            records = decode_records(batch.body)
        except ValueError as error:
            raise ObjectCorrupt(
                "get", files.where, f"cannot decode the records from {batch.first} on: {error}"
            ) from None
        for record in records:
            if isinstance(record, TurnRecord | EndedRecord):
                turns, at = totals.get(record.agent, (0, 0))
                totals[record.agent] = (turns + isinstance(record, TurnRecord), max(at, record.at))
    return totals


def _newest_first(files: _Records | RowRecords, agent: str, before: int) -> Iterator[dict[str, Any]]:
    for batches in files.newest_first(before):
        rows = [row for row in agent_history(batches, agent) if not before or row["number"] < before]
        yield from reversed(rows)


def _read[T](participant: Logs, part: PartName, read: Callable[[_Records | RowRecords], T]) -> T:
    """Read a log that may be in use, retrying if its files change during the read."""
    if isinstance(participant, StoredRows):
        return read(RowRecords(participant, part))
    attempt = 1
    last_reason = ""
    folder = participant / LOG_NAME
    while True:
        files = _files_in(folder)
        try:
            return read(_Records(participant, part))
        except CorruptLog as error:
            if attempt == TRIES or (_has_recurred(error, last_reason) and files == _files_in(folder)):
                raise ObjectCorrupt("get", error.key, error.reason) from None
            last_reason = error.reason
        except OSError as error:
            # Old logs may be deleted meanwhile, because they were taken over.
            if attempt == TRIES or not isinstance(error, FileNotFoundError):
                raise store_error("get", str(participant), error) from error
        attempt += 1


def _has_recurred(error: CorruptLog, last_reason: str) -> bool:
    """Real damage gives the same error again. Listings alone may miss a replaced segment, since inodes are reused."""
    return error.reason == last_reason


def _files_in(folder: Path) -> dict[str, int]:
    """Names and inodes, since a segment that is written again keeps its name."""
    with suppress(OSError), os.scandir(folder) as entries:
        return {entry.name: entry.inode() for entry in entries}
    return {}


def _folder_of(participant: Path, part: PartName) -> Path:
    refuse_newer_format(participant)
    return participant / (LOG_NAME if (participant / LOG_NAME).is_dir() else OLD_LOG_NAMES[part])


def _has(participant: Logs, part: PartName) -> bool:
    if isinstance(participant, StoredRows):
        return True
    if (note := read_redirect(participant)) is not None:
        raise StoreError("open", str(participant), note.sentence)
    folder = _folder_of(participant, part)
    if folder.name != LOG_NAME:
        return folder.is_dir()
    if (part is EFFECTS and (folder / NAME_FILE).exists()) or (part is TURNS and (participant / BASE_NAME).exists()):
        return True
    return _read(participant, part, lambda found: found.log.extent(part).size > 0)


def _with_log(folder: Logs, part: PartName) -> list[Logs]:
    if isinstance(folder, StoredRows) and part is EFFECTS:
        return [*folder.participants()[:1]]  # all have the same ledger
    participants = [logs for logs in participants_in(folder) if _has(logs, part)]
    if not participants:
        raise StoreError("open", str(folder), f"no participant's {part} log is here", errno_name="ENOENT")
    return participants


def _is_participant(folder: Path) -> bool:
    if (folder / OWNER_NAME).is_file() or any((folder / OLD_LOG_NAMES[part]).is_dir() for part in (EFFECTS, TURNS)):
        return True
    return any(path.is_file() for path in (folder / LOG_NAME).glob("*.log"))
