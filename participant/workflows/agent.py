"""The agent that runs a workflow. The function is one turn, and the other turns deal with messages around it.

=====================================  ===========================================================================
a message comes                        what happens
=====================================  ===========================================================================
before the start, or after a failure   It is kept in `early`, and the next run can receive it.
while the function runs                It waits in the mailbox for a ``receive``.
after the end, or is never received    It becomes a dead letter. An external caller gets `Rejected`.
and starts the workflow again          It gets the saved outcome. With other arguments it is like a late message.
=====================================  ===========================================================================
"""

from __future__ import annotations

from asyncio import CancelledError  # noqa: TID251 - a handler, like those of users
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, ClassVar, Final, NoReturn

from msgspec.structs import replace

from participant.agents.agent import Handler, handler
from participant.agents.calls.answers import rejection_in
from participant.agents.calls.errors import Rejected, is_repairable
from participant.agents.context import Context
from participant.agents.exchanges.status import status_in, status_of
from participant.agents.failures.policies import Unhandled
from participant.agents.hosting.cancelling import CANCELLATION
from participant.agents.hosting.host import decode_envelope
from participant.agents.messaging.messages import encode_envelope
from participant.agents.steps.errors import encode_error
from participant.effects.entries import intent_digest
from participant.state.encoding.canonical import canonical_encoding
from participant.state.fields import value
from participant.workflows.context import WorkflowContext
from participant.workflows.definition import Workflow
from participant.workflows.messages import (
    CANCELLED,
    DONE,
    FAILED,
    NOT_STARTED,
    REJECTED,
    RUNNING,
    AwaitEnd,
    Describe,
    Expire,
    Outcome,
    SetSchedule,
    Tick,
    Unreceived,
)
from protocol.envelope import OUTSIDE
from protocol.errors import describe

if TYPE_CHECKING:
    from participant.agents.hosting.host import AgentHost
    from participant.agents.hosting.reading import ReadContext
    from participant.runtime.execution.turns.receiving import Receiver
    from protocol.envelope import Envelope

_ROLLOUT_SECONDS: Final = 3_600
"""For this long after a worker has set a schedule, a worker without it may just be waiting to be replaced."""


class WorkflowAgent(Workflow[Any, *tuple[Any, ...]], sleeps_while_waiting=True):
    """The handlers that all workflows share. Timers and commits go through `Context`, since ``ctx`` hides them."""

    __cleancut_context__: ClassVar[type[Context]] = WorkflowContext

    outcome = value(Outcome | None, default=None)
    input_digest = value(bytes, default=b"")
    early = value(list[bytes], default=[])
    schedule = value(SetSchedule | None, default=None)
    changed_at = value(float, default=0.0)
    """When it ended, or last got an early message or its schedule. Seconds since 1970."""

    def __init__(self, name: str, *arguments: object) -> None:
        if arguments or not isinstance(name, str):
            raise TypeError(
                f'{self.kind} is a workflow. Start it with team.start({self.kind}, "name", ...), '
                "or in another workflow with ctx.start or ctx.call_workflow"
            )
        super().__init__(name)

    # --- the function -------------------------------------------------------------------------------------------------

    async def run(self, ctx: Context, message: object) -> object:
        """Handle a message that starts the workflow."""
        arguments = self.definition.arguments_in(message)
        digest = intent_digest(canonical_encoding(message))
        if self.outcome is not None:
            return self._repeat(ctx, self.outcome, digest)
        if (failure := self._other_run(ctx)) is not None:
            # A second run would have other step ids, and would repeat the first one's payments.
            raise Unhandled(failure.problem(self.id))
        assert ctx.host.caller is not None, "turns have a scheduler"
        sender, receiver = await ctx.host.caller.exchanges().open(ctx, [*map(decode_envelope, self.early)])
        try:
            result = await self.definition.function(ctx, *arguments)
            await sender.flush()
        except (Exception, CancelledError) as error:
            if ctx.closed:
                raise
            receiver.hold_if_patch_withdrawn(error)
            await sender.flush()
            if is_repairable(error):
                # A start is a call, but its caller may be gone for days. A wrong setting must not end the workflow.
                raise Unhandled(describe(error)) from error
            if (rejected := rejection_in(error)) is not None:
                outcome = Outcome(REJECTED, result=encode_error(rejected))
            elif ctx.cancelled and isinstance(error, CancelledError):
                outcome = Outcome(CANCELLED)
            else:
                sender.attempt_failed()
                receiver.attempt_failed()
                raise
            # The error rolls the turn back, and without a saved outcome the name could be started again.
            self._end(ctx, outcome, digest, receiver)
            await Context.commit(ctx)
            raise
        result_type, encoded = self.definition.encode_result(result, self.id, strict=ctx.strict)
        self._end(ctx, Outcome(DONE, result_type=result_type, result=encoded), digest, receiver)
        return result

    def _end(self, ctx: Context, outcome: Outcome, digest: bytes, receiver: Receiver) -> None:
        self.outcome = _in_task_of(ctx.host.mailbox[0][0], replace(outcome, status=status_of(ctx.host, ctx.turn_id)))
        self.input_digest = digest
        self.changed_at = ctx.wall() / 1e9
        self._give_up(ctx, receiver.left_over())

    def _repeat(self, ctx: Context, outcome: Outcome, digest: bytes) -> object:
        if ctx.cancelled:
            raise CancelledError  # this is the first run, restarted after it had saved its outcome
        if digest != self.input_digest and not ctx.committed:
            _refuse(ctx, f"workflow {self.id} has already run with other arguments. Give each run its own name")
        if not (ctx.is_call or ctx.committed):
            return None
        if outcome.state == CANCELLED:
            raise Rejected(f"workflow {self.id} was cancelled. Start it under a new name")
        return self.definition.result_of(outcome, self.id)

    def _other_run(self, ctx: Context) -> Outcome | None:
        """Describe a run that has recorded something, and is a dead letter or has just been retried."""
        host = ctx.host
        for letter in host.dead_letters.all():
            if letter.steps:
                return Outcome(FAILED, task=letter.message.origin, reason=letter.reason)
        others = (journal for turn_id, journal in host.journals.items() if turn_id != ctx.turn_id)
        return Outcome(RUNNING) if any(journal.keys() - {CANCELLATION} for journal in others) else None

    # --- other messages -----------------------------------------------------------------------------------------------

    def on_message(self, ctx: Context, _body: bytes) -> None:
        """Handle any message that no running function has received."""
        message = ctx.host.mailbox[0][0]
        if self.outcome is not None:
            _refuse(ctx, self._not_received(message))
        self.early.append(encode_envelope(message))
        self.changed_at = ctx.wall() / 1e9

    __cleancut_fallback__: ClassVar[Handler | None] = Handler("on_message", on_message)

    @handler
    def on_unreceived(self, ctx: Context, unreceived: Unreceived) -> None:
        raise Unhandled(self._not_received(decode_envelope(unreceived.envelope)))

    def _give_up(self, ctx: Context, messages: list[Envelope]) -> None:
        for message in messages:
            Context.send(ctx, self.id, Unreceived(encode_envelope(message)), task=message.origin or True)
        if self.early:
            self.early = []

    def _not_received(self, message: Envelope) -> str:
        if self.outcome is None:
            return f"workflow {self.id} was never started, so nothing has received this {message.type}. Check the name"
        return (
            f"workflow {self.id} has ended ({self.outcome.state}) without receiving this {message.type}. "
            "If it is a duplicate, drop it, and send such messages with token="
        )

    @handler(read_only=True)
    def on_describe(self, ctx: ReadContext, _describe: Describe) -> Outcome:
        saved: Outcome | None = self.outcome
        if saved is not None:
            return saved
        host, sleeping_turn = ctx.open_work()
        if sleeping_turn is not None:
            return _in_task_of(sleeping_turn.messages[0], Outcome(RUNNING, sleeping_turn.status))
        return Outcome() if host is None else self._progress(host)

    def _progress(self, host: AgentHost) -> Outcome:
        for message, _ in host.unhandled():
            if self.definition.is_input(message.type):
                return _in_task_of(message, Outcome(RUNNING, status_of(host, message.turn_id)))
        for letter in host.dead_letters.all():
            if self.definition.is_input(letter.message.type):
                return _in_task_of(letter.message, Outcome(FAILED, status_in(letter.steps), reason=letter.reason))
        return Outcome()

    @handler
    def on_await_end(self, ctx: Context, _await_end: AwaitEnd) -> Outcome:
        outcome = self.outcome or self._progress(ctx.host)
        if self.outcome is None and ctx.source != OUTSIDE:
            # A parent would record an answer for good. As a dead letter, the request can be retried after the child.
            raise Unhandled(outcome.problem(self.id))
        return outcome

    # --- expiry and schedule ------------------------------------------------------------------------------------------

    async def on_start(self, ctx: Context) -> None:
        """Set the expiry timer. This turn belongs to no task, so the timer keeps none from finishing."""
        Context.after(ctx, _lifetime(ctx), Expire())

    @handler
    def on_expire(self, ctx: Context, expire: Expire) -> None:
        remaining = min(self.changed_at + _lifetime(ctx) - ctx.wall() / 1e9, _lifetime(ctx))
        if remaining > 0:
            Context.after(ctx, remaining, expire)
        elif self.schedule or self.early or ctx.host.dead_letters or len(ctx.host.mailbox) > 1:
            if self._progress(ctx.host).state == NOT_STARTED:
                self._give_up(ctx, [*map(decode_envelope, self.early)])
            Context.after(ctx, _lifetime(ctx), expire)
        else:
            Context.forget(ctx)

    @handler
    def on_set_schedule(self, ctx: Context, schedule: SetSchedule) -> None:
        if schedule != self.schedule:
            self.schedule = schedule
            self.changed_at = ctx.wall() / 1e9
            Context.every(ctx, schedule.rule, Tick(), zone=schedule.zone, key="schedule")

    @handler
    def on_tick(self, ctx: Context, _tick: Tick) -> None:
        definition = self.definition
        if definition.schedule is None:
            if ctx.wall() / 1e9 > self.changed_at + _ROLLOUT_SECONDS:
                Context.forget(ctx)
            return
        planned = ctx.planned or datetime.fromtimestamp(ctx.wall() / 1e9, UTC)
        agent = definition.agent_id(planned.isoformat().replace("+00:00", "Z"))
        arguments = (planned,) if definition.takes_time else ()
        Context.send(ctx, agent, definition.input_message(arguments), task=agent)


def _in_task_of(start: Envelope, outcome: Outcome) -> Outcome:
    """Add the task of the message that has started the workflow."""
    # Only the first message of a task has its token, apart from the calls that inherit it.
    is_first = start.source == OUTSIDE or (bool(start.token) and not start.is_call)
    return replace(outcome, task=start.origin, owns_task=is_first)


def _lifetime(ctx: Context) -> float:
    assert ctx.host.caller is not None, "turns have a scheduler"
    return ctx.host.caller.key_lifetime()


def _refuse(ctx: Context, reason: str) -> NoReturn:
    """Tell an external caller, or else keep the message as a dead letter."""
    if ctx.is_call and ctx.source == OUTSIDE:
        raise Rejected(reason)
    raise Unhandled(reason)
