"""Assembles the `totals` workload: users who place orders, an operator who retries dead letters, and the oracle.

Some orders are rejected, or cancelled at any moment. If that stops an agent, the operator repairs and resumes it.

The oracle knows the true total without the product's rules: an account adds to its field `funded` in the very turn in
which money enters the bank. Once all work has ended, the balances must equal that sum, which proves the bank right.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any, ClassVar, Final, cast

import msgspec

from participant import DidNotHappen
from participant.agents.failures.policies import DeadLettered, Stopped
from participant.agents.messaging.messages import MessageRegistry
from participant.clients.totals import total_document
from participant.rules.cut import CutSeries, Reads
from participant.runtime.execution.steps.settlement import Happened
from protocol import checks
from protocol.epochs.stored import read_outline
from protocol.errors import SnapshotError
from protocol.offline.reader import EpochReader
from protocol.offline.totals.pages import read_shares, read_shares_query
from simulations.workloads.awaited import WorkloadWithoutTotal
from simulations.workloads.totals import programs
from simulations.workloads.totals.programs import MONEY, Fund, Order, UncertainOrder
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream
from simulations.world.state_forms import AwaitingForms
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from contextlib import ExitStack

    from participant import Agent
    from participant.machine.events import DeadLetter
    from participant.sinks.base import Sink
    from protocol.ports import ObjectStore
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.options import Options
    from simulations.world.prng import Prng

INVARIANT: Final = "I180"
_ORDERS: Final = 9
_ACCOUNTS: Final = 5
_POLL_SECONDS: Final = 0.25
_FINISH_SECONDS: Final = 60
_ALLOWED_DOUBTS: Final = ("ctx.commit() for UncertainOrder", "its call AbandonedDeposit is a dead letter")
_STEP_IN_DOUBT: Final = "started deposit"
_PARTS: Final = ("on_the_way", "in_open_turns", "in_dead_letters", "not_counted", "doubts")


class Totals(WorkloadWithoutTotal):
    """The workload. The general oracle of conservation knows no calls, so it gets no total."""

    has_external_effects: ClassVar[bool] = True
    hosted: ClassVar[tuple[type[Agent], ...]] = programs.CLASSES
    brief = True

    def __init__(self, options: Options, targets: dict[str, tuple[str, ...]]) -> None:
        super().__init__(options, targets)
        self.forms = self._forms = AwaitingForms()

    def connected(self, cluster: SimulatedCluster) -> None:
        self._random = random = stream(self.options.seed, "totals")
        random.next()  # unused, but saved runs depend on the draws that follow
        self.idle_after = random.pick((None, 0.3))
        shapes: tuple[str, ...] = (*programs.OF_ACCOUNTS, *programs.OF_WORKFLOWS, *programs.OF_USERS)
        if random.chance(1, 4):
            shapes += programs.UNCERTAIN * 3
        if stream(self.options.seed, "totals steps").chance(1, 6):
            shapes = ("call-in-step",)  # among other shapes, it would seldom meet both a rollback and a cancellation
        self._inputs: dict[str, tuple[str, object]] = {}
        """Token -> the target and the message of an input that nobody has acknowledged yet."""
        for number in range(_ORDERS):
            shape = random.pick(shapes)
            self._inputs |= _inputs_for(shape, str(number), random)
            cluster.probes.hit(f"totals.{shape}")
        self._cancellations: dict[str, str] = {}
        """Token -> the agent at which a user will cancel that input."""
        self._give_some_up(stream(self.options.seed, "totals endings"))
        cluster.trace.note(0, "users", "Plan", repr(self._inputs))
        self._failures: set[str] = set()
        """The reasons of all dead letters so far. A rollback may bring any of them back."""
        self._repaired: set[str] = set()
        self._series: CutSeries | None = None
        self._unsettled = "no epoch has committed"

    def _give_some_up(self, random: Prng) -> None:
        for token, (agent, order) in self._inputs.items():
            if isinstance(order, Order) and order.shape in programs.MAY_BE_GIVEN_UP:
                ending = random.pick(("", "rejected", "cancelled", "cancelled"))
                self._inputs[token] = agent, msgspec.structs.replace(order, is_rejected=ending == "rejected")
                if ending == "cancelled":
                    self._cancellations[token] = agent

    def patch(self, stack: ExitStack) -> None:
        stack.enter_context(self._forms.following_commits())

    def connect(self, process: ParticipantProcess, sinks: list[Sink]) -> None:
        process.loop.in_order = True

    def agents(self, participant: str) -> list[Agent]:
        return []

    def take(self, agent: str) -> Agent:
        created: Any = next(cls for cls in programs.CLASSES if cls.kind == agent.partition("/")[0])(agent)
        # As an attribute, the set would be state that changes without being saved, which is refused.
        created.is_repaired = lambda defect: any(defect in reason for reason in self._repaired)
        created.wants_cancellation = lambda: self._cancellations.setdefault(agent.partition("/")[2], agent)
        return cast("Agent", created)

    def begin(self, process: ParticipantProcess) -> None:
        if not process.users_started and process.host is None:
            process.users_started = True
            process.run(self._use(process), name="user")

    async def _use(self, process: ParticipantProcess) -> None:
        """Place each order, and repair each defect, after a random time."""
        while True:
            with suppress(SnapshotError, TimeoutError):  # the participant is leaving or being restored
                for token, (agent, message) in list(self._inputs.items()):
                    is_due = process.cluster.healing or self._random.chance(1, 6)
                    if is_due and process.member and process.machine.router.is_here(agent):
                        await process.submit(agent, message, token)
                        self._inputs.pop(token, None)
                await self._cancel_some(process)
                if self._failures and process.member and self._random.chance(1, 4):
                    self._repaired |= self._failures
                    await process.participant.retry_dead_letters(timeout=1)
                for agent, reason in process.participant.stopped.items() if process.member else ():
                    self._repaired.add(f"{agent} has stopped")
                    if _STEP_IN_DOUBT in reason:
                        await _settle_deposit(process, agent, reason)
                    await process.participant.resume_agent(agent, timeout=1)
            await asyncio.sleep(_POLL_SECONDS)

    async def _cancel_some(self, process: ParticipantProcess) -> None:
        def is_here(agent: str) -> bool:
            return process.member and process.machine.router.is_here(agent)

        for token, agent in list(self._cancellations.items()):
            if is_here(agent) and token not in self._inputs and self._random.chance(1, 2):
                await asyncio.sleep(self._random.below(200) / 1000)
                if not is_here(agent):
                    continue  # it has moved, and this world has no HTTP API to forward the cancellation
                await process.participant.cancel(agent, token, timeout=1)
                self._cancellations.pop(token, None)

    def on_dead_letter(self, process: ParticipantProcess, letter: DeadLettered | Stopped | DeadLetter) -> None:
        if isinstance(letter, DeadLettered):
            self._failures.add(letter.reason)
        elif isinstance(letter, Stopped) and checks.STANDING_SIDE_EFFECT.name in letter.reason:
            process.cluster.probes.hit("totals.stopped_with_effects")
        else:
            super().on_dead_letter(process, letter)

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        """Compare the epoch's total with the money that has entered the bank.

        Raises:
            Violation: I180.
        """
        store = cluster.store.as_written
        epoch = reader.manifest.epoch
        total = self._total(store, epoch)
        # The oracles' reader lacks the agents that are between two hosts.
        reader = EpochReader.open(store, epoch)
        accounts = [reader.state(agent).fields for agent in reader.agents() if agent.startswith("account/")]
        funded = sum(fields.get("funded", 0) for fields in accounts)
        for doubt in total["doubts"]:
            if not any(allowed in doubt for allowed in _ALLOWED_DOUBTS):
                raise Violation(INVARIANT, f"epoch {epoch} has a doubt without a reason: {doubt}")
        if not total["doubts"] and total["value"] != funded:
            raise Violation(INVARIANT, f"{funded} cents have entered the bank, but epoch {epoch} gives {total}")
        for part in _PARTS:
            if total[part]:
                cluster.probes.hit(f"totals.{part}")

        held = sum(fields.get("balance", 0) + sum(fields.get("pockets", {}).values()) for fields in accounts)
        records = map(reader.agent_snapshot, reader.agents())
        busy = [record.id for record in records if record.mailbox or record.letters]
        if busy or self._inputs:
            self._unsettled = f"{', '.join([*busy, *self._inputs])} did not finish"
        else:
            self._unsettled = "" if held == funded else f"the accounts hold {held} of {funded} cents"

    def _total(self, store: ObjectStore, epoch: int) -> dict[str, Any]:
        """Add up the money incrementally, as a rule does. Odd seeds read pages, as a client does."""
        if self.options.seed % 2:

            def request(body: dict[str, Any]) -> Any:  # noqa: ANN401 - JSON
                return msgspec.to_builtins(read_shares(store, epoch, read_shares_query(body)))

            return total_document(MONEY, epoch, request)
        registry = MessageRegistry()
        self._series = self._series or CutSeries(store, registry, Reads(None, registry))
        return msgspec.structs.asdict(self._series.cut(read_outline(store, epoch)).breakdown(MONEY))

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        """Wait for an epoch in which all orders have ended, and the accounts hold all money.

        Raises:
            LivenessViolation: I180.
        """
        world = cluster.world
        self._unsettled = "no epoch has committed"
        if not world.run(world.now + _FINISH_SECONDS * SECOND, until=lambda: not self._unsettled):
            raise LivenessViolation(INVARIANT, self._unsettled)


async def _settle_deposit(process: ParticipantProcess, agent: str, reason: str) -> None:
    """Settle the step of a cancelled order that a crash has left without an outcome. The step only makes a call."""
    outcome = Happened(None) if "finished a call" in reason else DidNotHappen()
    for entry in await process.participant.effects():
        if entry.agent == agent:
            await process.settle(entry.token, outcome)


def _inputs_for(shape: str, name: str, random: Prng) -> dict[str, tuple[str, object]]:
    """Return the inputs of one order: token -> target and message."""
    low = random.below(_ACCOUNTS - 1)
    source, to = f"account/{low}", f"account/{random.between(low + 1, _ACCOUNTS - 1)}"
    cents = random.between(2, 999)
    pause = random.between(100 * MS, 600 * MS) / SECOND
    if shape in programs.OF_USERS:
        return {name: (to, Fund(cents, pause, is_rejected=shape == "rejected-input"))}
    if shape in programs.OF_WORKFLOWS:
        return {name: (f"transfer/{name}", Order(name, shape, source, to, cents, pause))}
    if shape == "cycle":
        # These two do nothing else. A turn with other side effects could not give way, and would wait for a person.
        left, right = f"account/left-{name}", f"account/right-{name}"
        return {
            f"{name}-left": (left, Order(name, shape, left, right, cents, 2 * pause)),
            f"{name}-right": (right, Order(name, shape, right, left, cents + 1, 2 * pause)),
        }
    order_type = UncertainOrder if shape in programs.UNCERTAIN else Order
    return {name: (source, order_type(name, shape, source, to, cents, pause))}
