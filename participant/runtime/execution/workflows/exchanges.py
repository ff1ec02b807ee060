"""Applies *exchanges*: messages and outputs that leave, and messages that are consumed, while their turn runs.

As with a call, each goes together with an entry in the turn's journal. Nothing here yields between the entry, the log
record and the message, so a cut or a crash keeps all of them or none.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from participant.agents.calls.answer_types import encode_answer
from participant.agents.calls.journal import record_call, remove_message
from participant.agents.failures.policies import DeadLettered
from participant.agents.workflows.replies import delivery_of
from participant.runtime.execution.replay.run import run_of
from participant.runtime.execution.workflows.receiving import Receiver
from participant.runtime.execution.workflows.sending import Sender
from participant.runtime.execution.workflows.workflow_run import WorkflowRun, refuse_unconfirmed_retry
from protocol.calls import Answer
from protocol.control.alerts import one_line
from protocol.envelope import OUTSIDE
from protocol.history.records import COMMITTED
from protocol.limits import REASON_CHARS_MAX

if TYPE_CHECKING:
    import asyncio
    import contextvars
    from collections.abc import Coroutine, Sequence

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost
    from participant.logs.turns.records import EmittedOutput
    from participant.machine.events import Delivery
    from participant.runtime.base.tasks import TaskSet
    from participant.runtime.execution.calls.calls import CallRunner
    from participant.runtime.execution.scheduling.commit_batch import CommitBatch
    from participant.runtime.execution.scheduling.failed_turns import FailedTurns
    from participant.runtime.execution.scheduling.interfaces import TurnListener
    from participant.runtime.execution.scheduling.ready_queue import ReadyQueue
    from participant.runtime.execution.workflows.workflow_holds import WorkflowHolds
    from protocol.calls import LetterCause
    from protocol.envelope import Envelope
    from protocol.epochs.journal import FinishedStep


class Exchanges:
    """The exchanges of one participant's turns. `variables` are the context variables outside any turn."""

    def __init__(
        self,
        *,
        holds: WorkflowHolds,
        calls: CallRunner,
        queue: ReadyQueue,
        batch: CommitBatch,
        failures: FailedTurns,
        listener: TurnListener,
        tasks: TaskSet,
        variables: contextvars.Context,
    ) -> None:
        self.holds = holds
        self.calls = calls
        self.now = calls.instant
        self.wall = calls.time_of_day
        self.kept_epochs = calls.environment.kept_epochs
        self._queue = queue
        self._batch = batch
        self._failures = failures
        self._listener = listener
        self._tasks = tasks
        self._variables = variables

    def is_handled_elsewhere(self, agent: str, name: str, version: int) -> bool:
        """Whether another version of the code handles a message type that this one lacks."""
        return self.holds.versions.is_handled_elsewhere(agent, name, version)

    async def open(
        self, context: Context, early: Sequence[Envelope], *, waits_on_cancel: bool
    ) -> tuple[Sender, Receiver, WorkflowRun]:
        """Load a turn's records, and enable its exchanges."""
        refuse_unconfirmed_retry(context)
        run = run_of(context)
        await run.store.load_in_advance()
        run.may_overtake = not waits_on_cancel
        run.sender = Sender(run, self)
        run.receiver = Receiver(run, self, early)
        run.workflow = WorkflowRun(run, run.sender, self)
        return run.sender, run.receiver, run.workflow

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task that does not count as one of the handler's."""
        variables = self._variables.copy()
        return variables.run(self._tasks.spawn, work, name="sends of a turn", context=self._variables.copy())

    def write(
        self,
        host: AgentHost,
        entry: FinishedStep,
        *,
        sends: Sequence[Delivery] = (),
        outputs: Sequence[EmittedOutput] = (),
    ) -> None:
        """Journal and log an entry, and release what goes with it."""
        record_call(host, entry)
        host.touch()
        self.calls.environment.log_call(host.id, entry, list(sends), outputs)
        if outputs:
            self._listener.outputs_emitted(host, outputs)
        self._batch.send_now(list(sends))

    def consume(self, host: AgentHost, entry: FinishedStep, message: Envelope, *, awaits_reply: bool) -> None:
        """Move a message into the journal. A call is answered with None, unless it `awaits_reply`."""
        data = remove_message(host, message.id)
        sends = []
        if data is not None:
            self._queue.mailbox_bytes -= len(data)
            if host.history is not None:
                host.history.decided(host, message, COMMITTED, "")
            if message.is_call and not awaits_reply:
                request_type = "" if message.source == OUTSIDE else message.type
                answer = Answer(message.id, request_type, *encode_answer(None, type(None), host.id))
                sends.append(delivery_of(answer, message, host.id))
        self.write(host, entry, sends=sends)

    def refuse(self, host: AgentHost, message: Envelope, reason: str, cause: LetterCause = "") -> None:
        """Turn a message into a dead letter, whether it is in the mailbox or was kept before the start."""
        data = remove_message(host, message.id)
        if data is None:
            self._variables.copy().run(self.holds.set_aside, host, message, one_line(reason, REASON_CHARS_MAX), cause)
            return
        letter = DeadLettered(
            agent=host.id, message=message, data=data, reason=reason, attempts=0, at=self.now(), cause=cause
        )
        self._variables.copy().run(self._failures.not_handled, host, letter)
