"""Keeps `participant.agents.rollbacks.backings` in step with the effect ledger, which alone shows a remote owner."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from participant.agents.failures.policies import Backoff
from participant.agents.rollbacks.backings import Backings
from participant.agents.rollbacks.find_backings import Links, UndoneCauses
from participant.agents.rollbacks.undone_effects import is_undone
from participant.agents.steps.side_effects import has_acted
from participant.effects.coverage import is_shared

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable, Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.effects.entries import Entry
    from participant.effects.recovery_history import RecoveryHistory
    from participant.runtime.execution.steps.ledger_client import LedgerClient

_REVIEWS: Final = Backoff(first=0.05, maximum=5.0, jitter=0)
"""A routine replay closes a backing within moments. One that needs an operator stays open for hours."""
_OPEN_READS_MAX: Final = 32
"""A review ends after this many side effects that are still undone."""


class BackingWatch:
    """The backings that one participant knows. `hosts` is a live view of its resident agents."""

    def __init__(
        self,
        ledger: LedgerClient,
        hosts: Iterable[AgentHost],
        is_here: Callable[[str], bool],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
        release: Callable[[str], None],
    ) -> None:
        self._ledger = ledger
        self._hosts = hosts
        self._is_here = is_here
        self._spawn = spawn
        self.backings = Backings(release, self._sees_ledger_of)
        self.orders: dict[str, list[Links]] = {}
        """By backer, the recorded order of its turns."""
        self.history: RecoveryHistory | None = None
        """That of the last load."""
        self._series = 0
        """Identifies the current series of reviews. The timers of earlier ones do nothing."""
        self._reviews = 0

    def reset(self) -> None:
        """Forget everything, because another rollback begins."""
        self.backings.clear()
        self.orders = {}
        self._series += 1

    def learn(self, entries: Sequence[Entry], history: RecoveryHistory) -> None:
        """Open the backings that these entries show."""
        self.history = history
        if history.ancestry.incarnation == 1:
            return
        causes = UndoneCauses(entries, history, partial(self._is_rolled_back, history=history))
        found = list(causes.backings())
        for backing in found:
            self.backings.add(backing)
        self.orders |= causes.orders({backing.backer for backing in found})
        for callee, requests in causes.requests().items():
            self.backings.expect(callee, requests)
        if self.backings.by_token:
            self.backings.unplaced_requests |= causes.unplaced_requests()
        self._close_queued()
        self._begin_reviews()

    def _is_rolled_back(self, entry: Entry, history: RecoveryHistory) -> bool:
        # A crash alone takes back no message, since the turn log has it before it leaves.
        if not is_undone(entry, history) or history.just_lost(entry):
            return False
        # An agent that has moved to a host with another ledger may have reached the entry there.
        return self._sees_ledger_of(history.agent_of(entry))

    def _sees_ledger_of(self, agent: str) -> bool:
        name = self._ledger.extras.ledger_name  # one without a name has all steps of the cluster
        return not name or is_shared(name) or self._is_here(agent)

    def _close_queued(self) -> None:
        """Close the backings whose messages are at their owners, which have not begun to handle them."""
        owners = {backing.owner for backings in self.backings.by_token.values() for backing in backings.values()}
        for host in [host for host in self._hosts if host.id in owners] if owners else ():
            for message, _ in host.unhandled():
                self.backings.has_returned(message.id)

    def has_waiter(self) -> None:
        """Review more often again, because a message has begun to wait."""
        if self._reviews > 1:
            self._begin_reviews()

    def _begin_reviews(self) -> None:
        self._series += 1
        self._reviews = 0
        self._schedule(self._series)

    def _schedule(self, series: int) -> None:
        if not self.backings.by_token:
            self.orders = {}
        elif series == self._series:
            self._reviews += 1
            self._ledger.call_later(_REVIEWS.wait_ns(self._reviews, b""), partial(self._start_review, series))

    def _start_review(self, series: int) -> None:
        self._spawn(self._review(series))

    async def _review(self, series: int) -> None:
        by_token = self.backings.by_token
        if series != self._series:
            return
        self._close_queued()
        still_open = 0
        for token in list(by_token):
            entry = await self._ledger.ask(partial(self._ledger.backend.entry, token))
            if series != self._series or still_open == _OPEN_READS_MAX:
                break
            if token not in by_token:
                continue
            if entry is not None and self._is_open(entry):
                by_token[token] = by_token.pop(token)  # the next review reads others first
                still_open += 1
            else:
                self.backings.close(token)
                self._reviews = 0
        self._schedule(series)

    def _is_open(self, entry: Entry) -> bool:
        assert self.history is not None, "a backing was loaded"
        effect = next(iter(self.backings.by_token[entry.token].values())).effect
        has_not_happened = effect.is_own_step and not has_acted(entry)
        return self._is_rolled_back(entry, self.history) and not has_not_happened
