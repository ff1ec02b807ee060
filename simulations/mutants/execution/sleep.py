"""Mutants of sleeping (evicting an idle agent from memory) and of deleting agents. The `guests` workload catches them.

A host keeps a small record of each sleeping agent, in memory or *filed* in immutable index files. A tombstone hides a
deleted agent's record in older files.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coordinator.runtime.collector import work
from participant.agents.admission.residents import Residents
from participant.agents.persistence.shard_notes import ShardNotes
from participant.runtime.cluster.hosting import forgetting
from participant.runtime.execution.sleep import waker
from participant.runtime.execution.sleep.sleepers import Sleepers
from participant.runtime.execution.turn_log.log import TurnLog
from participant.runtime.persistence.epochs import loader
from participant.snapshots import filed
from participant.snapshots.capture import Capturer
from participant.snapshots.filed import SleeperIndex
from protocol.epochs.sleeper_files import is_tombstone
from simulations.mutants import setups
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("sleeps-unsaved", caught_by="I51", **setups.SLEEP)
def sleeps_unsaved(patcher: Patcher) -> None:
    """An agent falls asleep with unsaved changes."""

    def rest(self: Any, host: Any) -> bool:  # noqa: ANN401 - mirrors the patched method
        return host.id in self._saved and not self._drop_host(host.id)

    patcher.method(Capturer, "try_evict", lambda _: rest)


@mutant("budget-ignored", caught_by="I190", **setups.BACKLOG)
def budget_ignored(patcher: Patcher) -> None:
    """Idle agents beyond the budget stay in memory."""
    patcher.method(Residents, "take_oldest", lambda _: lambda self, budget, count_max: [])


@mutant("once-busy-never-weighed", caught_by="I190", **setups.BACKLOG)
def once_busy_never_weighed(patcher: Patcher) -> None:
    """An agent that had work at a commit never counts towards the budget."""

    def make(weigh: Any) -> Any:  # noqa: ANN401 - the patched method
        def forget(self: Residents, host: Any) -> None:  # noqa: ANN401 - mirrors the patched method
            weigh(self, host)
            self.remove([host])

        return forget

    patcher.method(Residents, "weigh_busy", make)


@mutant("oversleeps", caught_by="I50", **setups.SLEEP, world=setups.SLOW)
def oversleeps(patcher: Patcher) -> None:
    """No timer wakes an agent."""
    patcher.method(Sleepers, "_wake_due", lambda _: lambda self: None)


@mutant("wakes-without-timers", caught_by="I51", **setups.SLEEP)
def wakes_without_timers(patcher: Patcher) -> None:
    """An agent wakes without its timers."""
    patcher.method(waker, "read_agent", lambda read: lambda *args: read(*args)._replace(timers=[]))


@mutant("asleep-with-mail", caught_by="I17 I26 I50", **setups.SLEEP)
def asleep_with_mail(patcher: Patcher) -> None:
    """A restore leaves agents asleep that have messages."""
    patcher.method(loader, "was_quiet", lambda quiet: lambda record: quiet(record) or bool(record.mailbox_count))


@mutant("sleeper-stays", caught_by="I51 P1", **setups.SLEEP)
def sleeper_stays(patcher: Patcher) -> None:
    """Epochs keep a sleeping agent that was deleted or whose shard has moved."""
    patcher.method(Sleepers, "remove", lambda _: lambda self, agent: self.asleep.recent.pop(agent, None))


@mutant("forget-unlogged", caught_by="I17 I31", **setups.SLEEP, turns=True)
def forget_unlogged(patcher: Patcher) -> None:
    """The turn log does not record an agent's deletion."""
    patcher.method(TurnLog, "forgotten", lambda _: lambda self, agent, dropped: None)


@mutant("forget-drops-mail", caught_by="I51", **setups.SLEEP)
def forget_drops_mail(patcher: Patcher) -> None:
    """Messages queued after an agent's last turn are deleted with it."""
    patcher.method(forgetting, "inherited_messages", lambda _: lambda host: [])


@mutant("forget-keeps-own", caught_by="I51", **setups.SLEEP)
def forget_keeps_own(patcher: Patcher) -> None:
    """A deleted agent's messages to itself recreate it."""
    patcher.method(forgetting, "inherited_messages", lambda _: lambda host: list(host.unhandled()))


@mutant("begins-with-old-ids", caught_by="I50", **setups.SLEEP)
def begins_with_old_ids(patcher: Patcher) -> None:
    """A recreated agent reuses the deleted one's message ids."""
    patcher.method(ShardNotes, "renewed", lambda _: lambda self, agent: False)


@mutant("filed-without-tombstone", caught_by="I51", **setups.SLEEP)
def filed_without_tombstone(patcher: Patcher) -> None:
    """A deleted agent's on-disk record gets no tombstone."""
    patcher.method(SleeperIndex, "hide", lambda hide: lambda self, agent: hide(self, agent) and False)


@mutant("file-drops-tombstones", caught_by="I51", **setups.SLEEP)
def file_drops_tombstones(patcher: Patcher) -> None:
    """An index file of sleeping agents omits its tombstones."""

    def without(write: Any) -> Any:  # noqa: ANN401 - mirrors the patched function
        return lambda records, *args: write(
            (None if record and is_tombstone(record) else record for record in records), *args
        )

    patcher.method(filed, "write_file", without)


@mutant("filed-oversleeps", caught_by="I51", **setups.SLEEP)
def filed_oversleeps(patcher: Patcher) -> None:
    """Only the first timer of an index page wakes its agent."""
    patcher.method(SleeperIndex, "take_due", lambda take: lambda self, now: take(self, now + 10**9)[:1])


@mutant("files-keep-shards", caught_by="I51 P1", **setups.SLEEP)
def files_keep_shards(patcher: Patcher) -> None:
    """A host keeps the on-disk records of shards that have moved."""
    patcher.method(SleeperIndex, "drop", lambda _: lambda self, gone: [])


@mutant("collects-filed", caught_by="I15", **setups.SLEEP, collects=True)
def collects_filed(patcher: Patcher) -> None:
    """Garbage collection deletes the state of sleeping agents indexed on disk."""
    patcher.method(work._Marks, "_add_file", lambda _: lambda self, ref: None)  # noqa: SLF001 - that is where the bug goes
