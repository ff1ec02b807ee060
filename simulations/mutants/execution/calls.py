"""Planted bugs in calls. The workload `calls` finds them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from participant.agents.calls.circles import Prober
from participant.agents.calls.journal import Places
from participant.runtime.api.ingress.reads import Reads
from participant.runtime.api.ingress.replies import Replies
from participant.runtime.execution.turn_log.log import TurnLog
from participant.runtime.execution.turns.calls import CallRunner
from participant.runtime.execution.turns.scheduler import TurnScheduler
from participant.runtime.persistence.epochs import loader

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def asked_again(patcher: Patcher) -> None:
    """A turn that runs again does not recognise its calls."""
    patcher.method(Places, "_first", lambda _: lambda self, identities: None)


def not_restored(patcher: Patcher) -> None:
    """A rollback gives no open calls back."""
    patcher.method(loader, "renamed_calls", lambda _: lambda journal, renames: ())


def unlogged(patcher: Patcher) -> None:
    """The log of turns has the request, and not the open call."""
    patcher.method(TurnLog, "called", lambda called: lambda self, agent, entry, ways: called(self, agent, None, ways))


def answer_in_flight_ignored(patcher: Patcher) -> None:
    """An answer that an epoch had on its way stays in the mailbox."""
    patcher.method(TurnScheduler, "_take_signals", lambda _: lambda self, host: None)


def read_taken_as_input(patcher: Patcher) -> None:
    """A host knows the reads of an agent on demand only once it has the agent's shard."""

    def make(asked: Any) -> Any:  # noqa: ANN401 - the patched method
        async def guessing(self: Reads, what: Any, *message: object) -> object:  # noqa: ANN401 - as the method
            return None if self.class_of(what.agent) is None else await asked(self, what, *message)

        return guessing

    patcher.method(Reads, "asked", make)


def failure_untold(patcher: Patcher) -> None:
    """The caller does not learn of a dead letter."""
    patcher.method(CallRunner, "given_up", lambda _: lambda self, host, letter: None)


def circle_unseen(patcher: Patcher) -> None:
    """No probe is passed on."""
    patcher.method(Prober, "pass_on", lambda _: lambda self, probe, waits: [])


def reply_early(patcher: Patcher) -> None:
    """A reply leaves before its turn is durable."""

    async def safe(self: Replies, request: bytes) -> bool:
        return True

    patcher.method(Replies, "_is_safe", lambda _: safe)


def replies_not_restored(patcher: Patcher) -> None:
    """A rollback gives no replies back."""
    patcher.method(loader, "read_agent", lambda read: lambda *given: read(*given)._replace(replies=[]))
