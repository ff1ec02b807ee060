"""Decides which rows in a participant's table of idempotency keys have expired.

A row is always kept for the configured lifetime. With the setting ``keep_tokens``, that is the only rule. By default,
an older row also stays until enough keys have *followed* it, or while it holds one of the newest `REPLIES_MAX` replies
of its agent. Released versions kept keys and replies by count, and programs may rely on that.

A key's followers are the keys that its host receives after it. Their number is stored, and moves with the key, so
restarts and handovers neither reset nor increase it: a busy host's old keys cannot displace a quiet host's. Direct and
forwarded input are counted separately, because released versions had a separate limit for a participant's own input.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import Final

from participant.snapshots.keys.runs import ROWS_PER_STEP, SortedRun
from protocol.epochs.key_runs import KEY_BIT, Row
from protocol.limits import REPLIES_BYTES_MAX, REPLIES_MAX

_REPLIES_MIN: Final = 16
"""An agent keeps this many replies regardless of their size."""
_REPLY_BUDGET: Final = 2 * REPLIES_BYTES_MAX
"""Suffices for both the count and the byte limit, since `_weight` charges each reply by the stricter one."""


def by_age(cutoff: int) -> Callable[[Row], bool]:
    """Return the rule that keeps the rows written at or after `cutoff`, in seconds since 1970."""
    return lambda row: row.at >= cutoff


def by_age_and_count(
    runs: Sequence[SortedRun], cutoff: int, displacing: int
) -> Generator[None, None, Callable[[Row], bool]]:
    """Compute the default rule, under which an old key expires with `displacing` followers. Yields after each step."""
    # There may be millions of agents, so first find the hash buckets in which one can be over its budget.
    buckets: Counter[bytes] = Counter()
    for row in _older(runs, cutoff):
        if row is None:
            yield
        elif row.size:
            buckets[row.owner[-2:]] += _weight(row)

    replies_by_time: defaultdict[bytes, Counter[int]] = defaultdict(Counter)
    for row in _older(runs, cutoff):
        if row is None:
            yield
        elif row.size and buckets[row.owner[-2:]] > _REPLY_BUDGET:
            replies_by_time[row.owner][row.at] += _weight(row)

    reply_cutoffs = {owner: _reached_at(weights, _REPLY_BUDGET) for owner, weights in replies_by_time.items()}

    def keeps(row: Row) -> bool:
        """Whether a row stays. Removes the reply from a row that stays only for its key."""
        if row.at < reply_cutoffs.get(row.owner, 0):
            row.size = 0
        if row.size or row.at >= cutoff:
            return True
        return bool(row.message[0] & KEY_BIT) and row.followers < displacing

    return keeps


def _older(runs: Sequence[SortedRun], cutoff: int) -> Iterator[Row | None]:
    for run in runs:
        for number, row in enumerate(run.rows() if run.oldest < cutoff else (), 1):
            if row.at < cutoff:
                yield row
            if number % ROWS_PER_STEP == 0:
                yield None


def _weight(row: Row) -> int:
    return min(max(row.size, REPLIES_BYTES_MAX // REPLIES_MAX), REPLIES_BYTES_MAX // _REPLIES_MIN)


def _reached_at(amounts: Counter[int], budget: int) -> int:
    """Return the time at which the amounts, summed from the newest, reach the budget; 0 if they never do."""
    for at in sorted(amounts, reverse=True):
        budget -= amounts[at]
        if budget <= 0:
            return at
    return 0
