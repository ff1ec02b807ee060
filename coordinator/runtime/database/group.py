"""Leader election and log replication through PostgreSQL: the counterpart of `RaftGroup` in database mode.

It drives the state machine in `coordinator.election` in rounds, on the coordinator's event loop. A follower's round
reads new log entries and takes the leader lease if it is free. A leader's round writes the pending commands, or just
renews the lease. Each worker also renews its seat: an expiring row that advertises its API URL.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Final

from coordinator.election import ClusterRow, Election, Write
from coordinator.ledger import Ledger
from coordinator.ledger.results import understood
from coordinator.policy import FIRST_POLICY, PolicySettings
from coordinator.runtime.participants.probes import ProbeResult, probe
from protocol.control.embedded import CoordinatorStatus
from protocol.errors import Refused, StoreError, Unreachable
from protocol.limits import LEAD_BEAT_NS, LEDGER_ROWS_AT_ONCE_MAX, SEAT_NS, SEATS_LISTED_MAX

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Sequence
    from concurrent.futures import Executor

    from coordinator.runtime.database.rows import LedgerRows

log = logging.getLogger("cleancut.service")

_DOUBTFUL_BEATS: Final = 3
"""After this many heartbeat intervals without an answer, the database may be lost."""
_FAILED_BEATS: Final = 8
"""After this many, the statement counts as failed until it returns."""


class RowGroup:
    """One coordinator's part in the election, and its replica of the ledger.

    Args:
        rows: The database.
        ledger: The replica. Only this changes it.
        holder: The name under which this process holds the lease: ``<worker id>.<boot id>``.
        now: The driver's clock.
        thread: Runs the SQL statements.
        applied: Called with each entry, its result, and whether it is applied late, as after a start or a pause.
        leadership: Called with (is leader, term) on every change and after each round.
        candidate: Whether to take the lease when it is free, rather than only follow.
        first_policy: Applies until the ledger has a policy.
        probe: Checks whether a URL accepts connections.
        was_contacted: Whether another worker recently asked this leader for a session.

    Attributes:
        last_error: The error of the last round, or that the current one hangs; empty if it succeeded.
    """

    def __init__(
        self,
        rows: LedgerRows,
        ledger: Ledger,
        *,
        holder: str,
        now: Callable[[], int],
        thread: Executor,
        applied: Callable[[str, str, bool], object],
        leadership: Callable[[bool, int], object],
        candidate: bool,
        first_policy: PolicySettings = FIRST_POLICY,
        probe: Callable[[str], Awaitable[ProbeResult]] = probe,
        was_contacted: Callable[[], bool] = lambda: False,
    ) -> None:
        self.rows = rows
        self.election = Election(holder)
        self.last_error = ""
        self._silent_beats = 0
        """For how many heartbeat intervals the running statement has had no answer."""
        self._ledger = ledger
        self._now = now
        self._thread = thread
        self._applied = applied
        self._leadership = leadership
        self._candidate = candidate
        self._proposed: dict[asyncio.Future[bool], str] = {}
        self._barriers: dict[asyncio.Future[bool], None] = {}
        self._wake = asyncio.Event()
        self._lease_timer: asyncio.TimerHandle | None = None
        self._seat_renewal_due = 0
        self._ending = False
        self._first_policy = first_policy
        self._probe = probe
        self._was_contacted = was_contacted
        self._probing: asyncio.Task[None] | None = None
        self._reached: set[str] = set()
        """URLs of other workers that accepted this leader's last probe."""

    @property
    def leads(self) -> bool:
        """Whether this coordinator has the lease."""
        return self.election.leads_until is not None

    @property
    def other_leader(self) -> ClusterRow | None:
        """The lease row, if another coordinator is known to hold the lease."""
        return None if self.election.is_free else self.election.head

    @property
    def joined(self) -> set[str]:
        """Ids of the workers that have a session."""
        return {
            record.id for record in self._ledger.state.participants.values() if record.live and not record.stands_in
        }

    @property
    def lacks_database(self) -> bool:
        """Whether statements fail or hang. Thread-safe."""
        return bool(self.last_error) or self._silent_beats >= _DOUBTFUL_BEATS

    @property
    def unready(self) -> tuple[str, ...]:
        """Why this worker should get no traffic, as far as the database shows."""
        if self.last_error:
            return ("the database cannot be used",)
        if self.election.is_outside:
            return ("this worker has no session: it and the leader must be able to reach each other",)
        return ()

    @property
    def leader_status(self) -> CoordinatorStatus:
        """The leader's URL, the term and all known coordinator URLs, for the local worker."""
        head = self.election.head
        own = self.election.url
        leader = head.url if self.leads or self.other_leader else ""
        return CoordinatorStatus(
            leader, head.term, tuple(dict.fromkeys(filter(None, (leader, own, *sorted(self.rows.seats)))))
        )

    async def submit(self, command: str, timeout: float) -> None:
        """Return when a command is committed and applied.

        Raises:
            Refused: This coordinator does not lead.
            Unreachable: It may have been committed.
        """
        if not self.leads:
            raise Refused("not-leader", "this coordinator is not the leader")
        await self._wait_for_round(self._proposed, command, timeout)

    async def barrier(self, timeout: float) -> None:
        """Return once the replica has everything that is committed now. Raises `Unreachable`."""
        await self._wait_for_round(self._barriers, None, timeout)

    async def _wait_for_round[T](self, waiting: dict[asyncio.Future[bool], T], payload: T, seconds: float) -> None:
        done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        waiting[done] = payload
        self._wake.set()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    if await done:
                        return
        finally:
            waiting.pop(done, None)
        raise Unreachable(self.last_error or f"{self.rows.where} has not confirmed the request")

    # --- rounds -------------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Run rounds until `end` is called. Retries through database outages; raises other errors of `LedgerRows`."""
        try:
            while not self._ending:
                self._wake.clear()
                pause_ns = await self._try_round()
                if self.last_error and not self._ending:
                    await asyncio.sleep(LEAD_BEAT_NS / 2e9)
                elif pause_ns and not self._proposed:
                    with suppress(TimeoutError):
                        async with asyncio.timeout(pause_ns / 1e9):
                            await self._wake.wait()
        finally:
            self._resign()
            if self._probing is not None:
                self._probing.cancel()
        with suppress(StoreError):  # the lease and the seat expire anyway
            if (write := self.election.release(self._now())) is not None:
                await self._in_thread(self.rows.write, write)
            elif self._candidate:
                # The worker may be exiting because its log lost commits, which only this process can detect and record.
                await self._in_thread(self.rows.read, self.election.wanted)
            if self._seat_renewal_due:
                await self._in_thread(self.rows.delete_seat, self.election.holder)

    def end(self) -> None:
        """Make `run` release the lease and return."""
        self._ending = True
        self._wake.set()

    async def _try_round(self) -> int:
        """Run one round, and return the nanoseconds until the next."""
        # A round satisfies only the barriers that were requested before it started.
        election = self.election
        barriers = list(self._barriers)
        try:
            is_current = await (self._lead() if self.leads else self._follow())
            if election.url and self._now() >= self._seat_renewal_due:
                self._seat_renewal_due = self._now() + SEAT_NS
                await self._in_thread(self.rows.renew_seat, election.holder, election.url)
        except StoreError as error:
            self._report_error(str(error))
            self._resign()
            return 0
        if self.last_error:
            log.warning("this worker's coordinator has reconnected to the database")
        self.last_error = ""
        self._notify_leadership()
        if not is_current:
            return 0
        _answer(barriers, done=True)
        return election.pause_ns(self._now())

    def _report_error(self, reason: str) -> None:
        if not self.last_error:
            log.warning("this worker's coordinator cannot use the database and will retry: %s", reason)
        self.last_error = reason

    async def catch_up(self) -> None:
        """Read and apply missing entries. Must not overlap with `run`. Raises as `LedgerRows.read`."""
        while True:
            asked_at = self._now()
            fetched = await self._in_thread(self.rows.read, self.election.wanted)
            old = self.election.is_behind(self._now())
            if self.election.polled(fetched, asked_at, self._now()):
                return self._apply(fetched.dump, fetched.entries, old=old)

    async def _follow(self) -> bool:
        await self.catch_up()
        self._note_sessions()
        if self.election.wants_probe:
            self._start_probe(self._probe_leader)
        if not self._candidate or not self.election.may_take or self._ending:
            return True
        confirmed = await self._write(self.election.take(self._now(), above=self._ledger.state.term))
        if confirmed:
            self._notify_leadership()
        return confirmed

    async def _lead(self) -> bool:
        taken = list(islice(self._proposed, LEDGER_ROWS_AT_ONCE_MAX))
        entries = [self._proposed.pop(future) for future in taken]
        confirmed = False
        try:
            if confirmed := await self._write(self.election.append(self._now(), entries, self._ledger.dump)):
                self._apply(None, entries, old=False)
        finally:
            _answer(taken, done=confirmed)
        if self.leads and self.election.url and not entries:
            self._note_sessions()
            await self._count_others()
        return confirmed

    def _note_sessions(self) -> None:
        election = self.election
        if election.url:
            workers = self.joined
            own = election.holder.rpartition(".")[0]
            leader = election.head.holder.rpartition(".")[0]
            election.own_worker(self._now(), has_session=own in workers, others_have=bool(workers - {own, leader}))

    async def _count_others(self) -> None:
        state = self._ledger.state
        url = self.election.url
        heard = self._was_contacted() or any(
            record.live and state.leader not in {record.id, record.stands_in} for record in state.participants.values()
        )
        others = {*self.rows.seats} - {url}
        if others and not heard:
            self._start_probe(self._probe_others)
        reaches_one = bool(others & self._reached)
        self.election.count_others(self._now(), seats=len(others), heard=heard, reaches_one=reaches_one)
        if not self.leads:
            log.warning(
                "no other worker reaches this one at %s, so it is stepping down as leader: check "
                "listen=, advertise= and http=",
                url,
            )
            self._resign()
            if (write := self.election.release(self._now())) is not None:
                await self._in_thread(self.rows.write, write)

    def _start_probe(self, work: Callable[[], Coroutine[None, None, None]]) -> None:
        """Probes run beside the rounds, which must not wait for an address that does not answer."""
        if self._probing is None or self._probing.done():
            self._probing = asyncio.create_task(work(), name="election probe")

    async def _probe_leader(self) -> None:
        head = self.election.head
        if await self._probe(head.url) == "refuses":
            self.election.port_closed(head)

    async def _probe_others(self) -> None:
        urls = [url for url in self.rows.seats if url != self.election.url][:SEATS_LISTED_MAX]
        self._reached = {url for url in urls if await self._probe(url) == "listens"}

    async def _write(self, write: Write) -> bool:
        if confirmed := await self._in_thread(self.rows.write, write):
            self.election.confirmed(write, self._now())
        if not confirmed or (until := self.election.leads_until) is None:
            self._resign()
        else:
            # Resign on a timer, so that a hanging statement cannot keep this leader active beyond its lease.
            self._stop_timer()
            self._lease_timer = asyncio.get_running_loop().call_later((until - self._now()) / 1e9, self._resign)
        return confirmed

    def _apply(self, dump: str | None, entries: Sequence[str], *, old: bool) -> None:
        if dump is not None:
            self._ledger.load(dump or Ledger(self._ledger.state.cluster).dump())
        for entry in entries:
            self._applied(entry, understood(self._ledger.apply(entry)), old)
        self.election.silence_ns = (self._ledger.state.policy or self._first_policy).silence_timeout_ns

    def _resign(self) -> None:
        self.election.resign()
        self._stop_timer()
        _answer(list(self._proposed), done=False)
        self._proposed.clear()
        self._notify_leadership()

    def _stop_timer(self) -> None:
        if self._lease_timer is not None:
            self._lease_timer.cancel()

    def _notify_leadership(self) -> None:
        self._leadership(self.leads, self.election.head.term)

    async def _in_thread[T](self, work: Callable[..., T], *arguments: object) -> T:
        """Run a statement. A link that drops its packets raises no error for a long time, so silence is reported."""
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def beat(due: int) -> None:
            nonlocal timer
            # A late timer shows that this process could not run, for example because its program held the GIL.
            self._silent_beats += self._now() - due < LEAD_BEAT_NS // 2
            if self._silent_beats == _FAILED_BEATS:
                self._report_error(f"{self.rows.where} does not answer")
                self._notify_leadership()
            else:
                timer = loop.call_later(LEAD_BEAT_NS / 1e9, beat, self._now() + LEAD_BEAT_NS)

        timer = loop.call_later(LEAD_BEAT_NS / 1e9, beat, self._now() + LEAD_BEAT_NS)
        try:
            return await asyncio.wrap_future(self._thread.submit(work, *arguments))
        finally:
            timer.cancel()
            self._silent_beats = 0


def _answer(waiting: Sequence[asyncio.Future[bool]], *, done: bool) -> None:
    for future in waiting:
        if not future.done():
            future.set_result(done)
