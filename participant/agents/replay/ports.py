"""What the rules of agents may know of a handler's run, and of the ledger that keeps its replay history.

`participant.runtime.execution.replay.run` explains runs, and implements them with asyncio. The rules see only these
interfaces, so they do not depend on the runtime. Only type checkers import this module.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from participant.agents.replay.unreached import Past
from participant.state.in_step import HandlerActivity

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost
    from participant.agents.replay.attempt import Attempt
    from participant.agents.replay.ends import End
    from participant.agents.replay.history import RecordedCall, ReplayHistory
    from participant.agents.steps.rules import Call, StepCall, TurnSteps
    from participant.effects.entries import Entry
    from protocol.epochs.journal import Position
    from protocol.history.records import Step


class Stoppable(Protocol):
    """Whether a run may continue."""

    end: End | None
    """Set once it has stopped early."""


class Run(Stoppable, Protocol):
    """One execution of a handler, or of the function of a step that makes calls itself."""

    step: StepCall | None
    """In a step's run, the step."""
    ended_uncommitted: bool
    """Whether it has failed or was abandoned."""

    @property
    def top(self) -> Run:
        """The handler's own run."""
        ...

    @property
    def cancelled(self) -> bool:
        """Whether the handler has received a cancellation."""
        ...

    @property
    def calls(self) -> TurnSteps:
        """The turn's steps."""
        ...

    @property
    def history(self) -> ReplayHistory:
        """The replay history, which must already be loaded."""
        ...

    @property
    def is_in_ledger(self) -> bool:
        """Whether the effect ledger has a page of the replay history."""
        ...

    @property
    def sequencer(self) -> Progress:
        """How far the handler has come."""
        ...

    @property
    def records(self) -> Records:
        """What earlier runs have recorded."""
        ...

    @property
    def attempt(self) -> Attempt:
        """The errors that the handler has received."""
        ...

    @property
    def sagas(self) -> Sagas | None:
        """Its saga blocks, if it has entered any."""
        ...

    def calls_made(self) -> list[RecordedCall]:
        """Return the calls of all runs of the turn that the journal may still lack."""
        ...

    def failed_calls(self, *, over: bool) -> dict[Position, Step]:
        """Return the failed calls, and the pending ones: as cancelled if the turn is `over`, else as open."""
        ...

    def has_recovered(self) -> bool:
        """Whether this attempt has moved on from the failures of earlier ones."""
        ...

    def count_abandoned(self) -> int:
        """Count the steps and questions that are still in progress but no longer wanted."""
        ...

    def check_tasks_ended(self) -> None:
        """Fail the turn if its handler has left a task that works on the agent."""
        ...

    def failed(self, error: BaseException, *, permanent: bool) -> None:
        """Drop the replay events that would make the retry fail too."""
        ...

    def write_to_journal(self) -> None:
        """Write the replay histories of this run and its nested runs to the journal."""
        ...

    def close(self) -> None:
        """End the run, and interrupt its unfinished calls."""
        ...


class Progress(HandlerActivity, Protocol):
    """How far a run has come."""

    history: ReplayHistory | None
    """None until it is loaded."""
    closed: bool
    """Whether no more outcomes are delivered."""

    @property
    def calls_started(self) -> int:
        """The number of calls started in this run."""
        ...


class Records(Past, Protocol):
    """What the earlier runs of a turn have recorded."""

    def code_version_of(self, call: Call) -> int:
        """The version of the agent's code together with the module of a step's function."""
        ...

    def has_unversioned_records(self) -> bool:
        """Whether some records do not name the version of the code that made them."""
        ...


class Sagas(Protocol):
    """The saga blocks of a run (`participant.agents.sagas.rules`)."""

    @property
    def compensated(self) -> Collection[Position]:
        """The actions that have been compensated, and their compensations. Together they have no effect."""
        ...

    @property
    def owes_compensation(self) -> bool:
        """Whether a block that has not completed has actions that may stand."""
        ...

    def would_recur(self, error: BaseException) -> bool:
        """Whether an automatic retry would fail with this error again."""
        ...

    def check_commit(self) -> None:
        """Raise if a block is open, or if the turn would commit the changes of a compensated one."""
        ...

    async def finish(self, error: BaseException | None) -> None:
        """The handler has returned or raised. Compensate the blocks that it leaves open, unless it is retried."""
        ...


class HistoryLedger(Protocol):
    """The effect ledger operations that a run needs."""

    remote: bool
    """Whether the ledger is accessed over a network."""

    def incarnation(self) -> int:
        """Return the cluster's current incarnation (rollback generation)."""
        ...

    def earlier(self, host: AgentHost, message: bytes) -> list[Entry] | None:
        """Return this turn's entries from before a crash or rollback, or None while they are loading."""
        ...

    async def wait_earlier(self, host: AgentHost, message: bytes) -> None:
        """Wait until `earlier` has a result."""
        ...

    def when_read(self, host: AgentHost, message: bytes, call: Callable[[], None]) -> None:
        """Run a callback once `earlier` has a result."""
        ...

    async def keep(self, context: Context, history: ReplayHistory, *, durable: bool) -> None:
        """Write a history page if one is due. Without `durable`, it becomes durable with the next step's claim."""
        ...

    def keep_soon(self, context: Context, history: ReplayHistory, *, durable: bool) -> None:
        """Schedule `keep`, unless a step's claim writes the page first."""
        ...
