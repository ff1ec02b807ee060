"""Lets people list, answer and settle the entries of an effect ledger, and opens the ledger that the settings name."""

from __future__ import annotations

import asyncio
import logging
from enum import Enum
from typing import TYPE_CHECKING, Any, TypeAlias, assert_never

from participant.agents.host import WaitingQuestion
from participant.agents.steps.rules import PLAIN, DidNotHappen
from participant.effects.entries import LEFT_OVER, State, plain_name
from participant.effects.ledger import Claimed, EffectLedger
from protocol.epochs.course import PROGRAM, SETTLED
from protocol.errors import Refused, SnapshotError
from protocol.plain import Plain

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from pathlib import Path

    from participant.agents.host import AgentHost
    from participant.effects.backend import EffectBackend
    from participant.effects.entries import Entry
    from participant.effects.parked import Parked
    from participant.runtime.disk.folder import LocalFolder
    from participant.runtime.disk.log import Log
    from participant.runtime.steps.runner import StepRunner
    from participant.sinks.dry_run import KnownEffects
    from protocol.epochs.sleeping_turns import SleepingTurn
    from protocol.ids import ClusterIdentity


log = logging.getLogger("cleancut.participant.steps")


class AnswerResult(Enum):
    """What became of an answer."""

    TAKEN = "taken"
    DUPLICATE = "duplicate"
    """The question was answered before, and that answer counts."""
    LATE = "late"
    """The question had expired."""


class Happened(Plain, frozen=True):
    """Settles a step: it happened, and this is what it returned."""

    result: Any = None


class TakeRecorded(Plain, frozen=True):
    """Settles a step that has diverged: it takes its recorded result, in spite of the new arguments."""


Settlement: TypeAlias = Happened | DidNotHappen | TakeRecorded


class Question(Plain, frozen=True, kw_only=True):
    """A question that nobody has answered yet."""

    agent: str
    token: str
    question: Any
    asked_for: float
    """Seconds since the question was asked here, or since the last restore if it is older."""
    expires_in: float | None
    """Seconds until it expires; None: it does not expire."""
    input_token: str = ""
    """`Context.input_token` of the turn that asks."""

    @classmethod
    def of(cls, agent: str, question: WaitingQuestion, now: int, input_token: str = "") -> Question:
        """The question in the form in which people see it."""
        return cls(
            agent=agent,
            token=question.token,
            input_token=input_token,
            question=PLAIN.decode(question.question),
            asked_for=(now - question.at) / 1e9,
            expires_in=None if question.deadline is None else max(0, question.deadline - now) / 1e9,
        )


def questions_of(agent: str, turn: SleepingTurn, now: int) -> Iterator[Question]:
    """Those of a turn that is put away."""
    for each in turn.questions:
        question = WaitingQuestion(each.token, b"", 0, each.question, each.deadline, None, each.at)
        yield Question.of(agent, question, now, turn.messages[0].token)


def input_token_of(host: AgentHost, question: WaitingQuestion) -> str:
    """See `Question.input_token`."""
    return next((message.token for message, _ in host.unhandled() if message.turn_id == question.message_id), "")


def make_backend(
    effects: str | EffectBackend,
    folder: LocalFolder | None,
    *,
    cluster: str,
    participant: str,
    identity: Callable[[], ClusterIdentity] | None = None,
    log: Log | None = None,
    settled: tuple[str, ...] = (),
) -> EffectBackend | None:
    """The effect ledger that the settings name; None: there is no place for one.

    Args:
        effects: The setting `effects`.
        folder: The participant's own folder.
        cluster: The cluster's name.
        participant: The participant's id.
        identity: Returns the cluster's identity, once the participant is a member; None: the cluster has only a name.
        log: The log in the folder; None: the ledger opens it.
        settled: The setting `settled_ledgers`.

    Raises:
        ConfigError: The client library of Redis is not installed, or the URL is wrong.
    """
    if not isinstance(effects, str):
        return effects
    if effects:
        from participant.runtime.ledgers.redis_ledger import RedisEffects

        path = None if folder is None else folder.path
        return RedisEffects(effects, cluster=cluster, identity=identity, settled=settled, folder=path)
    if folder is None:
        return None
    from participant.runtime.ledgers.local_ledger import LocalEffects

    return LocalEffects(folder, cluster=cluster, participant=participant, identity=identity, log=log)


def dry_run_backend(
    effects: str | EffectBackend,
    folder: LocalFolder | None,
    *,
    cluster: str,
    participant: str,
    identity: Callable[[], ClusterIdentity],
    origin: str,
    origin_identity: ClusterIdentity,
    do_repeatable: bool = False,
    original: Path | None = None,
    log: Log | None = None,
) -> EffectBackend:
    """The effect ledger for a participant of a fork in dry-run. The original cluster's ledger is only read.

    Args:
        effects: As for `make_backend`.
        folder: As for `make_backend`.
        cluster: As for `make_backend`.
        participant: As for `make_backend`.
        identity: As for `make_backend`.
        origin: Name of the original cluster.
        origin_identity: Identity of the original cluster.
        do_repeatable: As for `DryRunEffects`.
        original: This participant's folder in the original cluster. It has the original's effect ledger, if it ran on
            this computer.
        log: As for `make_backend`.

    Raises:
        ConfigError: As `make_backend`.
    """
    from participant.effects.backend import MemoryEffects
    from participant.sinks.dry_run import DryRunEffects

    if isinstance(effects, str) and effects:
        from participant.runtime.ledgers.redis_ledger import RedisEffects

        # Redis keeps each cluster's entries apart.
        return DryRunEffects(
            RedisEffects(effects, cluster=cluster, identity=identity),
            origin=origin,
            identity=origin_identity,
            known=RedisEffects(effects, cluster=origin, identity=lambda: origin_identity),
            do_repeatable=do_repeatable,
        )
    own = make_backend("", folder, cluster=cluster, participant=participant, log=log) or MemoryEffects()
    known: KnownEffects | None = None if isinstance(effects, str) else effects
    if known is None and original is not None:
        known = FolderEffects(original)
    return DryRunEffects(own, origin=origin, identity=origin_identity, known=known, do_repeatable=do_repeatable)


class FolderEffects:
    """Reads the effect ledger in another participant's folder, once, when it is first asked.

    Args:
        folder: That participant's folder. Nothing is written there.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._ledger: EffectLedger | None = None

    async def entry(self, token: str) -> Entry | None:
        if self._ledger is None:
            self._ledger = await asyncio.to_thread(self._read)
        return (
            await asyncio.to_thread(self._archived, token) if self._ledger.archived else self._ledger.entries.get(token)
        )

    def _archived(self, token: str) -> Entry | None:
        from participant.runtime.offline.folder_reader import whole_effects

        with whole_effects(self._folder, self._ledger) as view:
            return view.get(token)

    async def aclose(self) -> None:
        pass

    def _read(self) -> EffectLedger:
        from participant.runtime.offline.folder_reader import read_effects

        try:
            return read_effects(self._folder)
        except SnapshotError as error:
            log.warning("what the original has done is not known: %s", error)
            return EffectLedger()


async def answer(steps: StepRunner, token: str, value: object) -> AnswerResult:
    """See `Participant.answer`."""
    before = await steps.questions.answer(token, value, PROGRAM)
    if before is None:
        return AnswerResult.TAKEN
    return AnswerResult.LATE if before.state is State.EXPIRED else AnswerResult.DUPLICATE


async def settle(
    steps: StepRunner, hosts: Iterable[AgentHost], token: str, settlement: Settlement, by: str = PROGRAM
) -> Entry:
    """See `Participant.settle`."""
    host = next((host for host in hosts if host.parked is not None and host.parked.token == token), None)
    parked = None if host is None else host.parked

    async def accept(turn: Parked, intent: bytes, what: str) -> Entry:
        entry = (await steps.accept(token, intent)).entry
        if host is not None and host.history is not None and host.parked is turn:
            host.history.decided(host, turn.message, SETTLED, by, f"step {plain_name(turn.step)}: {what}")
        return entry

    match settlement:
        case Happened(result=result):
            found = await steps.settle(token, State.DONE, result, None if parked is None else parked.result, by=by)
        case DidNotHappen() if (
            parked is not None and parked.cause == "diverged" and parked.intent.startswith(LEFT_OVER)
        ):
            return await accept(parked, LEFT_OVER, "the turn goes on without it")
        case DidNotHappen():
            found = await steps.settle(token, State.RELEASED, by=by)
        case TakeRecorded():
            if parked is None:
                raise Refused("not-parked", f"no turn here waits for step {token[:64]!a}")
            return await accept(parked, parked.intent, "its recorded result is taken")
        case _:
            assert_never(settlement)
    if not isinstance(found, Claimed) and found.entry.state is State.CLAIMED:
        raise Refused("not-settled", f"step {token[:64]!a} is being done")
    return found.entry
