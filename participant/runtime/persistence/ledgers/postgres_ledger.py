"""The effect ledger (the durable record of steps) shared by all participants that log to one PostgreSQL database.

Updates are optimistic. The rules of `EffectLedger` are applied locally to one entry, and the server accepts the result
only if the row's version is unchanged. Otherwise it returns the current row, and the rules are applied again.

Changes are sent through the participant's log, so they are ordered, committed and fenced together with its inputs and
turns. If turns are logged, a handler does not wait for a short step's outcome to commit. Nothing that depends on it
leaves the process before that commit, which fails as a whole if the claim has changed. Such a failure stops the
process, so the handler does wait whenever anyone but an operator may have changed the claim (see `_HeldClaim`).

The server's fence is raised only once an incarnation has *begun*, meaning that all its members have entered it. If the
first member raised it, the server would refuse healthy hosts whose restore commands are still in flight.
"""

from __future__ import annotations

import asyncio
import secrets
from itertools import chain
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from participant.effects.backend import BaseEffects, Operation, Rule, applied, by_time
from participant.effects.coverage import NONE, is_unnamed
from participant.effects.entries import Entry, Kind, State
from participant.effects.ledger import Claimed, Known, Put, RetentionClass
from participant.logs.parts import RecordRun, WriterId
from participant.logs.segment import array_header
from participant.runtime.persistence.ledgers.view import LedgerView
from participant.runtime.persistence.postgres import step_rows
from participant.runtime.persistence.postgres.step_rows import Change, Row, StepRows, columns_of
from protocol.control.alerts import ASYNC_STANDBY, GAP, Alert
from protocol.errors import FencedError, Unreachable
from protocol.outputs.output import FenceState, FencingToken

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Sequence

    from participant.logs.encryption import KeySource
    from participant.runtime.persistence.disk.log import Log
    from participant.runtime.persistence.ledgers.archive import Archive
    from participant.runtime.persistence.postgres.folder import DatabaseFolder


SHORT_STEP_SECONDS: Final = 1.0
"""A longer step waits for its outcome to commit. That adds little, and someone may have settled it meanwhile."""
_CALL: Final = "cleancut_change_steps(log, %(ledger)s, %(alone)s, convert_from(%(changes)b, 'UTF8')::json, %(entries)b)"
_UNKNOWN: Final = ("unknown",)
"""The outcome of each change in a commit whose answer was lost."""

_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(list[Change]).decode


class _HeldClaim(msgspec.Struct):
    """The claim of a step that no other host has a reason to change or delete.

    That stops being true after a rollback, which may move the agent, or once the step's turn ends. The claim is
    recorded when it is sent rather than when it is confirmed, so that either event in between also removes it.
    """

    since: float
    row: Row | None = None
    """None: the server has not confirmed the claim."""


_NOT_HELD: Final = _HeldClaim(0.0)


class PostgresEffects(BaseEffects):
    """`EffectBackend` on a `DatabaseFolder`. Until it is opened, it only reads.

    Args:
        folder: The participant's folder.
        log: The log in it.
        identity: Returns the cluster's identity, once the participant is a member.
        settled: See `ParticipantConfig.settled_ledgers`.
    """

    shared = True

    def __init__(
        self, folder: DatabaseFolder, log: Log, *, identity: Callable[[], str], settled: Sequence[str] = ()
    ) -> None:
        self._folder = folder
        self._database = folder.database
        self._log = log.effects
        self._identity = identity
        self._settled = settled
        self._closed_gaps: Sequence[str] = ()
        self._names = [""]
        self._folder_is_new = self._had_other_folder = False
        self._fence = FenceState()
        self._fenced_incarnation = 0
        """The incarnation to which this process has raised the server's fence."""
        self._has_begun: Callable[[], bool] = lambda: True
        self._reading = asyncio.Lock()
        """Ensures that at most one pool thread is blocked while the server is unavailable."""
        self._held: dict[str, _HeldClaim] = {}
        self._outcomes: dict[int, list[Any]] = {}
        """Outcomes of awaited changes, by record number. Filled by the log's thread; empty means applied."""

    # --- ledger names and gaps (periods in which commits may have been lost)

    def prepare(self) -> None:
        """See `EffectBackend`. Blocks."""
        self._folder_is_new = self._folder.highest() is None
        self._names = self._database.ledger_names(settled=self._settled)

    @property
    def ledger_name(self) -> str:
        """See `EffectBackend`. The name is random, so a recreated database has a different one."""
        return self._names[0]

    def covers(self, ledger: str) -> bool:
        if is_unnamed(ledger):
            return not (self._had_other_folder and ledger.startswith(f"{self._folder.path.name}@"))
        return ledger == NONE or ledger in self._names

    def came_late(self) -> None:
        """Record that this participant has run before. If its log is new, its earlier steps are elsewhere."""
        self._had_other_folder = self._folder_is_new

    def is_a_copy(self) -> None:
        """Record a gap: the database was restored from a backup, so any participant's steps may be missing. Blocks."""
        if self._closed_gaps:
            self._database.ledger_names(settled=self._closed_gaps)  # the copy may have a gap that was closed since
        self._database.note_gap()

    def close_gaps(self, names: Sequence[str]) -> None:
        self._closed_gaps = names

    async def losses(self, _: FencingToken) -> list[Alert]:
        database = self._database
        async with self._reading:
            gap, lags = await asyncio.to_thread(database.losses, self._closed_gaps)
        lost = f"{database.where} may have lost commits in a failover or a restore"
        alerts = [Alert(kind=GAP, gap=gap, detail=lost)] if gap else []
        lagging = f"{database.where} has a standby for which commits do not wait"
        return [*alerts, Alert(kind=ASYNC_STANDBY, detail=lagging)] if lags else alerts

    def follow(self, has_begun: Callable[[], bool]) -> None:
        """Take a function that says whether the participant's incarnation has begun."""
        self._has_begun = has_begun

    @property
    def durable_in_folder(self) -> int:
        """Number of the last change that is durable."""
        return self._log.durable

    # --- one entry ----------------------------------------------------------------------------------------------------

    async def open(self, fence: FencingToken) -> None:
        self._fence.admit(fence, "the effect ledger")
        self._held.clear()
        self._folder.home.carry_steps = self._carry
        await self._log.log.begin(WriterId(fence.incarnation, fence.session))
        if self._has_begun():
            self._fenced_incarnation = max(self._fenced_incarnation, fence.incarnation)
            await self._change(Change("open", fence.incarnation), fence)

    async def _decide(self, what: Operation, token: str, fence: FencingToken, rule: Rule) -> Claimed | Known:
        self._admit(fence)
        if what == "end" and (ended := self._end_without_waiting(token, fence, rule)) is not None:
            return ended
        answer = await self._apply_until_accepted(what, token, fence, rule)
        if what == "place" and answer.entry.kind is Kind.QUESTION:  # it may have been spared while its turn slept
            lasts = RetentionClass.KEYED if answer.entry.key else RetentionClass.PLAIN
            self._log.append(_encode(Change("spare", fence.incarnation, (token,), lasts=lasts)), start=False)
        return answer

    def _end_without_waiting(self, token: str, fence: FencingToken, rule: Rule) -> Claimed | None:
        """Record the outcome of a short step whose claim is held here. Returns None for any other step."""
        held = self._held.get(token, _NOT_HELD)
        short = asyncio.get_running_loop().time() - held.since < SHORT_STEP_SECONDS
        if held.row is None or not (short and self._log.log.has_turns):
            return None
        change, answer = _apply(rule, held.row, fence, self._database.key)
        if isinstance(answer, Known):
            return None
        del self._held[token]
        change.what = "end"
        # This usually shares the commit of the next claim or of the turn. A crash before that commit loses the outcome
        # together with everything that depends on it.
        self._log.append(_encode(change))
        return answer

    async def _apply_until_accepted(
        self, what: Operation, token: str, fence: FencingToken, rule: Rule
    ) -> Claimed | Known:
        """Apply a rule to an entry until the server accepts the result. A claim first assumes that no row exists."""
        row = self._held.get(token, _NOT_HELD).row
        held = _HeldClaim(asyncio.get_running_loop().time())
        # Until an incarnation has begun, only steps of undone turns come here, and their agents may be moving.
        begun = self._has_begun()
        if row is None and what != "claim":
            row = await self._read(lambda rows: rows.row(token))
        change, answer = _apply(rule, row, fence, self._database.key)
        while True:
            # An entry that stays as it is is sent too. The server says whether it and the fence are still the same.
            if begun and fence.incarnation == self._fence.incarnation and _claims_for_an_open_turn(answer):
                self._held[token] = held
            else:
                self._held.pop(token, None)
            change.reopens |= what == "place"
            outcome = await self._change(change, fence)
            if not outcome:
                held.row = Row(answer.entry, cast("int", change.version))
                return answer
            self._held.pop(token, None)
            if outcome[0] == "gap":
                gap = outcome[-1].decode()
                lost = f"the database may have lost commits ({gap})"
                return Known(answer.entry, doubt=f"may have been done before: {lost}", gaps=(gap,))
            row = None if outcome[1] is None else self._rows().row_of(*outcome[1:])
            change, answer = _apply(rule, row, fence, self._database.key)
            if change.version == change.expected:
                return answer

    async def entry(self, token: str) -> Entry | None:
        return await self._read(lambda rows: rows.get(token))

    # --- many entries -------------------------------------------------------------------------------------------------

    async def entries(self, states: Collection[State] = (State.CLAIMED,)) -> list[Entry]:
        claimed = set(states) == {State.CLAIMED}
        return await self._read(lambda rows: by_time(rows.claimed() if claimed else rows.all(), states))

    async def loose(self) -> list[Entry]:
        return await self.perhaps_undone(None)

    async def perhaps_undone(
        self, fence: FencingToken | None, *, of: Callable[[str], bool] | None = None, closed_from: int | None = None
    ) -> list[Entry]:
        del fence

        def read(rows: StepRows) -> list[Entry]:
            entries = chain(rows.loose(), () if closed_from is None else rows.closed(closed_from, 2**63 - 1))
            by_token = {entry.token: entry for entry in entries if of is None or of(entry.agent)}
            return by_time(by_token.values(), tuple(State))

        return await self._read(read)

    def archived_view(self) -> LedgerView:
        """See `EffectBackend`. It serves searches; a rollback reads with `perhaps_undone`."""
        return LedgerView({}, cast("Archive", self._rows()))

    async def close_turn(self, tokens: Iterable[str], after: int, fence: FencingToken) -> None:
        """See `EffectBackend.close_turn`. Nobody waits for it."""
        self._admit(fence)
        change = Change("close", fence.incarnation, tuple(tokens), epoch=after)
        for token in change.tokens:
            self._held.pop(token, None)
        self._log.append(_encode(change))

    async def spare(self, tokens: Iterable[str], fence: FencingToken) -> None:
        """See `EffectLedger.spare`. If this is lost, so is the next change, which closes the turn."""
        self._admit(fence)
        self._log.append(_encode(Change("spare", fence.incarnation, tuple(tokens), lasts=RetentionClass.SPARED)))

    async def reopen(self, base: int, fence: FencingToken) -> None:
        await self._apply_in_batches(
            Change("reopen", fence.incarnation, epoch=base, most=10 * step_rows.PAGE_ROWS), fence
        )

    async def prune(self, oldest: int, fence: FencingToken) -> int:
        return await self._forget(oldest, RetentionClass.SPARED, fence)

    async def expire(self, oldest: int, fence: FencingToken, *, keys: bool = False) -> None:
        """See `EffectLedger.expire`. It deletes the steps of all participants, also of those that are gone."""
        await self._forget(oldest, RetentionClass.KEYED if keys else RetentionClass.PLAIN, fence)

    async def _forget(self, oldest: int, up_to: RetentionClass, fence: FencingToken) -> int:
        change = Change("forget", fence.incarnation, epoch=oldest, most=step_rows.PAGE_ROWS, lasts=up_to)
        return await self._apply_in_batches(change, fence)

    async def _apply_in_batches(self, change: Change, fence: FencingToken) -> int:
        self._admit(fence)
        count = 0
        changed = change.most
        # After a rollback here the rest is for the new incarnation to do. The server would refuse the old one.
        while changed == change.most and fence.incarnation == self._fence.incarnation:
            changed = (await self._change(change, fence))[1]
            count += changed
        return count

    async def aclose(self) -> None:
        await self._log.wait_settled()

    # --- server access

    def _rows(self) -> StepRows:
        return StepRows(self._database, self._identity())

    async def _read[T](self, read: Callable[[StepRows], T]) -> T:
        await self._log.wait_durable()  # so that it sees the changes for which nobody has waited
        async with self._reading:
            return await asyncio.to_thread(read, self._rows())

    def _admit(self, fence: FencingToken) -> None:
        self._fence.admit(fence, "the effect ledger")
        if fence.incarnation > self._fenced_incarnation and self._has_begun():
            self._fenced_incarnation = fence.incarnation
            self._log.append(_encode(Change("open", fence.incarnation)), start=False)

    async def _change(self, change: Change, fence: FencingToken) -> Sequence[Any]:
        """Have the next commit make a change, and return its outcome."""
        while True:
            number = self._log.append(_encode(change))
            outcome = self._outcomes[number] = []
            try:
                await self._log.wait_durable(number)
            finally:
                del self._outcomes[number]
            if outcome[:1] == ["fenced"]:
                if fence.incarnation < max(self._fence.incarnation, self._database.entered):
                    raise Unreachable("the request was interrupted by a rollback")  # Retried with the new fence.
                raise FencedError(
                    f"the effect ledger refuses {fence.participant}: it is of incarnation {fence.incarnation}, and "
                    f"incarnation {outcome[1]} has begun"
                )
            if tuple(outcome) != _UNKNOWN:
                return outcome

    def _carry(self, run: RecordRun, commit: Callable[..., list[tuple[Any, ...]] | None]) -> None:
        """See `LogRows.carry_steps`. Runs in the log's thread."""
        changes = _decode(array_header(run.records_count) + run.data)
        exclusive = any(change.what in {"open", "reopen"} for change in changes)
        entries = bytearray()
        for change in changes:
            if change.what == "end" and change.incarnation < self._database.entered:
                # A rollback here has undone its turn, so nothing depends on it. Its result is still worth keeping.
                change.what = "put"
                change.incarnation = self._database.entered
            if change.data is not None:
                change.at = len(entries) + 1
                change.size = len(change.data)
                entries += change.data
                change.data = None
        text = msgspec.json.encode(changes)
        rows = commit(call=_CALL, ledger=self._identity(), alone=exclusive, changes=text, entries=entries)
        for number, *outcome in [(index, *_UNKNOWN) for index in range(len(changes))] if rows is None else rows:
            if number is not None:
                self._outcomes.get(run.first + number, []).extend(outcome)


def _claims_for_an_open_turn(answer: Claimed | Known) -> bool:
    entry = answer.entry
    is_claim = isinstance(answer, Claimed) and entry.kind is Kind.STEP and entry.state is State.CLAIMED
    return is_claim and entry.closed_after < 0


def _apply(rule: Rule, row: Row | None, fence: FencingToken, key: KeySource | None) -> tuple[Change, Claimed | Known]:
    """Apply a rule to one row. Returns the change to send to the server, and the rule's result."""
    changes, answer = applied(rule, None if row is None else row.entry)
    expected = None if row is None else row.version
    same = row is not None and answer.entry is row.entry
    version = expected if same else secrets.randbits(63)
    claims = isinstance(answer, Claimed) and any(isinstance(item, Put) for item in changes)
    change = Change(
        "put", fence.incarnation, expected=expected, version=version, reopens=claims, **columns_of(answer.entry, key)
    )
    return change, answer
