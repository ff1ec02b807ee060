"""Workload `settings`: the code stays the same, but each process may read another currency and another limit.

Each desk handles one claim. It looks a rate up, or asks for an approval inside a step or after a commit. I100 is
checked from the bank's book and the managers' answers:

- A claim is paid at most once, at the rate of its own currency, and never after a manager has refused it.
- A claim is held only if it has met both settings. It finishes when it gets the other one again.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar, Final, NamedTuple

import msgspec

from participant import Agent, Context, handler, value
from protocol.errors import SnapshotError
from simulations.workloads.awaited import WorkloadWithoutTotal
from simulations.workloads.edits.bank import INVARIANT
from simulations.workloads.edits.requests import redeploy
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from participant.agents.hosting.host import AgentHost
    from participant.sinks.base import Sink
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess

SHAPES: Final = ("lookup", "nested", "commit")
_RATES: Final = {"JPY": 160, "USD": 1}
_CLAIMS_MAX: Final = 9
_POLL_SECONDS: Final = 0.25
_FINISH_NS: Final = 30 * SECOND


class _Setting(NamedTuple):
    currency: str
    needs_approval: bool


_SETTINGS: Final = (_Setting("JPY", needs_approval=True), _Setting("USD", needs_approval=False))


class Submit(msgspec.Struct, frozen=True):
    """Starts the claim after which the desk is named."""


@dataclass
class Claim:
    """What the simulator knows of a claim. No rollback affects it."""

    name: str
    shape: str
    is_acknowledged: bool = False
    is_refused: bool = False
    is_held: bool = False
    setting: int = 0
    """That of the latest run."""
    pinned_setting: int | None = None
    settings_seen: set[int] = field(default_factory=set)
    tokens: set[str] = field(default_factory=set)
    """The bank's book: the idempotency keys with which it was paid."""
    violations: list[Violation] = field(default_factory=list)
    """They are raised later, because an exception in a handler would only fail its turn."""

    def __cleancut_parts__(self) -> tuple[str]:
        return (self.name,)

    async def pay(self, rate: int, currency: str, *, token: str) -> None:
        """Book a payment."""
        self.tokens.add(token)
        if len(self.tokens) > 1:
            self.report("is paid twice")
        if rate != _RATES[currency]:
            self.report(f"is paid in {currency} at the rate {rate}")
        if self.is_refused:
            self.report("is paid after a refusal")
        await asyncio.sleep(0.1)

    def report(self, text: str) -> None:
        """Keep a violation."""
        self.violations.append(Violation(INVARIANT, f"claim {self.name} ({self.shape}) {text}"))


async def _look_up(currency: str) -> int:
    await asyncio.sleep(0.1)
    return _RATES[currency]


class Desk(Agent, kind="desk"):
    """Handles one claim."""

    status = value(str, default="new")

    def __init__(self, claim: Claim, setting: int) -> None:
        super().__init__(claim.name)
        self._claim = claim
        self._setting = setting

    @handler
    async def on_submit(self, ctx: Context, _submit: Submit) -> None:
        """Decide about the claim in the way that its shape says."""
        claim = self._claim
        claim.setting = self._setting if claim.pinned_setting is None else claim.pinned_setting
        claim.settings_seen.add(claim.setting)
        claim.is_held = False
        if claim.shape == "lookup":
            await self._convert(ctx, _SETTINGS[claim.setting].currency)
        elif claim.shape == "nested":
            await ctx.step(lambda: self._decide(ctx), name="decide", idempotent=True)
        else:
            ctx.now()  # a restarted handler reads the clock again on its way back
            if not ctx.committed:
                self.status = "pending"
                await ctx.commit()
            await self._decide(ctx)
        self.status = "done"

    async def _convert(self, ctx: Context, currency: str) -> None:
        rate = await ctx.step(_look_up, currency, repeatable=True)
        await ctx.sleep(0.7)
        await ctx.step(self._claim.pay, rate, currency, idempotent=True)
        await ctx.sleep(0.7)

    async def _decide(self, ctx: Context) -> None:
        if not _SETTINGS[self._claim.setting].needs_approval or await ctx.ask("Pay it?", answer=bool):
            await ctx.step(self._claim.pay, 1, "USD", idempotent=True)
        await ctx.sleep(1.5)


class Settings(WorkloadWithoutTotal):
    """The workload."""

    messages: ClassVar[tuple[type, ...]] = (Submit,)
    has_external_effects: ClassVar[bool] = True
    hosted: ClassVar[tuple[type[Agent], ...]] = (Desk,)
    brief = True

    def connected(self, cluster: SimulatedCluster) -> None:
        self._random = stream(self.options.seed, "settings")
        self._claims: dict[str, Claim] = {}
        self._settings: dict[ParticipantProcess, int] = {}
        self._latest = 1
        self.idle_after = self._random.pick((None, None, 0.3))

    def connect(self, process: ParticipantProcess, sinks: list[Sink]) -> None:
        """Give most new processes the other setting."""
        process.loop.in_order = True
        if self._random.chance(4, 5):
            self._latest = 1 - self._latest
        self._settings[process] = self._latest

    def agents(self, participant: str) -> list[Agent]:
        return []

    def take(self, agent: str) -> Agent:
        return self.take_at(next(iter(self._settings)), agent)

    def take_at(self, process: ParticipantProcess, agent: str) -> Agent:
        return Desk(self._claim(agent.partition("/")[2]), self._settings[process])

    def _claim(self, name: str) -> Claim:
        if name not in self._claims:
            self._claims[name] = Claim(name, stream(self.options.seed, f"settings {name}").pick(SHAPES))
        return self._claims[name]

    def begin(self, process: ParticipantProcess) -> None:
        if not process.users_started and process.host is None:
            process.users_started = True
            process.run(self._use(process), name="user")

    async def _use(self, process: ParticipantProcess) -> None:
        while True:
            self._raise_violations()
            with suppress(SnapshotError):  # the participant is leaving or being restored
                if process.member:
                    await self._submit(process)
                    await self._answer(process)
            await asyncio.sleep(_POLL_SECONDS)

    async def _submit(self, process: ParticipantProcess) -> None:
        name = f"c{len(self._claims)}"
        is_wanted = len(self._claims) < _CLAIMS_MAX and not process.cluster.healing
        if is_wanted and process.machine.router.is_here(f"desk/{name}"):
            claim = self._claim(name)
            await process.submit(f"desk/{name}", Submit(), name)
            claim.is_acknowledged = True

    async def _answer(self, process: ParticipantProcess) -> None:
        for question in process.participant.questions():
            claim = self._claims[question.agent.partition("/")[2]]
            if claim.is_held:
                continue
            is_approved = claim.name.endswith(("0", "5"))
            await process.participant.answer(question.token, value=is_approved)
            claim.is_refused |= not (is_approved or claim.tokens)

    def replay_held(self, process: ParticipantProcess, host: AgentHost) -> None:
        claim = self._claim(host.id.partition("/")[2])
        process.note("Held", f"{host.id}: {host.hold_reason}")
        process.cluster.probes.hit(f"settings.held_{claim.shape}")
        if len(claim.settings_seen) == 1:
            claim.report(f"is held, although it has had only one setting: {host.hold_reason}")
        claim.is_held = True
        claim.pinned_setting = 1 - claim.setting
        self._raise_violations()

    def _raise_violations(self) -> None:
        for claim in self._claims.values():
            for violation in claim.violations:
                raise violation

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        """Wait until each acknowledged claim is done.

        Raises:
            Violation: I100.
        """
        deadline = cluster.world.now + _FINISH_NS
        while unfinished := self._unfinished(cluster):
            if cluster.world.now > deadline:
                raise LivenessViolation(INVARIANT, f"claims do not finish with either setting: {unfinished}")
            cluster.world.run(cluster.world.now + 500 * MS)
            if any(claim.is_held for claim in self._claims.values()):
                redeploy(cluster)  # only a new worker lets a held turn try again
        self._raise_violations()

    def _unfinished(self, cluster: SimulatedCluster) -> list[str]:
        agents = [host.agent for process in cluster.processes.values() for host in process.truth.sleep.hosts()]
        done = {agent.name for agent in agents if isinstance(agent, Desk) and agent.status == "done"}
        claims = self._claims.values()
        return [f"{claim.name} ({claim.shape})" for claim in claims if claim.is_acknowledged and claim.name not in done]
