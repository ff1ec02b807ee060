"""Planted bugs in sleeping and forgetting. The workload `guests` finds them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coordinator.runtime.collector import work
from participant.agents.persistence.shard_notes import ShardNotes
from participant.runtime.cluster.hosting import forgetting
from participant.runtime.execution.sleep import waker
from participant.runtime.execution.sleep.sleepers import Sleepers
from participant.runtime.execution.turn_log.log import TurnLog
from participant.runtime.persistence.epochs import loader
from participant.snapshots import filed
from participant.snapshots.capture import Capturer
from participant.snapshots.filed import Filed
from protocol.epochs.sleeper_files import is_tombstone

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def sleeps_unsaved(patcher: Patcher) -> None:
    """An agent falls asleep as soon as any epoch has it."""

    def rest(self: Any, host: Any) -> bool:  # noqa: ANN401 - as the method
        return host.id in self._saved and not self._let_go(host.id)

    patcher.method(Capturer, "rest", lambda _: rest)


def oversleeps(patcher: Patcher) -> None:
    """No timer wakes an agent."""
    patcher.method(Sleepers, "_ring", lambda _: lambda self: None)


def wakes_without_timers(patcher: Patcher) -> None:
    """An agent gets only its state back."""
    patcher.method(waker, "read_agent", lambda read: lambda *given: read(*given)._replace(timers=[]))


def asleep_with_mail(patcher: Patcher) -> None:
    """A restore leaves agents asleep that have messages."""
    patcher.method(loader, "was_quiet", lambda quiet: lambda record: quiet(record) or bool(record.mailbox_count))


def sleeper_stays(patcher: Patcher) -> None:
    """Epochs keep a sleeping agent that is forgotten, or whose shard has left."""
    patcher.method(Sleepers, "remove", lambda _: lambda self, agent: self.asleep.recent.pop(agent, None))


def forget_unlogged(patcher: Patcher) -> None:
    """The log of turns does not say that an agent is forgotten."""
    patcher.method(TurnLog, "forgotten", lambda _: lambda self, agent, dropped: None)


def forget_drops_mail(patcher: Patcher) -> None:
    """Messages behind the last turn go with the agent."""
    patcher.method(forgetting, "left_to_next", lambda _: lambda host: [])


def forget_keeps_own(patcher: Patcher) -> None:
    """A forgotten agent's messages to itself begin a new one."""
    patcher.method(forgetting, "left_to_next", lambda _: lambda host: list(host.unhandled()))


def begins_with_old_ids(patcher: Patcher) -> None:
    """The next agent of a name has the message ids of the forgotten one."""
    patcher.method(ShardNotes, "renewed", lambda _: lambda self, agent: False)


def filed_without_tombstone(patcher: Patcher) -> None:
    """Nothing hides the filed record of a forgotten agent."""
    patcher.method(Filed, "hide", lambda hide: lambda self, agent: hide(self, agent) and False)


def file_drops_tombstones(patcher: Patcher) -> None:
    """A file gets no tombstones, though older files have the records that they hide."""

    def without(write: Any) -> Any:  # noqa: ANN401 - as the function
        return lambda records, *more: write((None if each and is_tombstone(each) else each for each in records), *more)

    patcher.method(filed, "write_file", without)


def filed_oversleeps(patcher: Patcher) -> None:
    """Only the first timer of a page wakes its agent."""
    patcher.method(Filed, "take_due", lambda take: lambda self, now: take(self, now + 10**9)[:1])


def files_keep_shards(patcher: Patcher) -> None:
    """A host keeps the filed agents of shards that have left."""
    patcher.method(Filed, "drop", lambda _: lambda self, gone: [])


def collects_filed(patcher: Patcher) -> None:
    """The collector keeps sleeper files, but not what their records name."""
    patcher.method(work._Marks, "_add_file", lambda _: lambda self, ref: None)  # noqa: SLF001 - that is where the bug goes
