"""Workload `keys`: callers repeat old idempotency keys at any participant, while agents sleep, move and roll back.

In some runs keys expire after seconds. `simulations.oracles.delivery.keys` checks the results.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, ClassVar, Final

import msgspec

from participant import Agent, Context, handler, keyed
from participant.logs.inputs import token_hash, token_message_id
from protocol.errors import SnapshotError
from protocol.limits import KEYS_KEPT_SECONDS
from simulations.oracles.delivery.keys import KeyOracle
from simulations.workloads.awaited import WorkloadWithoutTotal
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream

if TYPE_CHECKING:
    from participant.runtime.lifecycle.driver import Driver
    from protocol.offline.reader import EpochReader
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.options import Options

_TILLS: Final = 5


class Serve(msgspec.Struct, frozen=True):
    """A call that must be handled once."""

    call: int
    """When it was first submitted."""


class Till(Agent, kind="till"):
    """Issues numbers. Rerunning a turn issues a different one."""

    served = keyed(int, tuple[bytes, int])
    """Call -> its message id and reply."""

    def __init__(self, name: str, workload: Keys) -> None:
        super().__init__(name)
        self._workload = workload

    @handler
    def on_serve(self, ctx: Context, serve: Serve) -> int:
        """Issue the next number."""
        workload = self._workload
        workload.key_oracle.expect(serve.call not in self.served, f"{self.id} handles call {serve.call} twice", "I83")
        workload.issued += 1
        self.served[serve.call] = bytes(ctx.message_id), workload.issued
        return workload.issued


class Keys(WorkloadWithoutTotal):
    """The workload: on-demand tills, and a caller on each participant."""

    messages: ClassVar[tuple[type, ...]] = (Serve,)
    has_external_effects: ClassVar[bool] = True
    hosted: ClassVar[tuple[type[Agent], ...]] = (Till,)

    def __init__(self, options: Options, targets: dict[str, tuple[str, ...]]) -> None:
        super().__init__(options, targets)
        self._random = stream(options.seed, "keys")
        self._keep_seconds = self._random.pick((None, None, 2))
        self.settings = {"keep_tokens": self._keep_seconds}
        self.idle_after = self._random.pick((None, 0.5))
        self.key_oracle = KeyOracle((self._keep_seconds or KEYS_KEPT_SECONDS) * SECOND)
        self.issued = 0
        self._calls: list[int] = []

    def agents(self, participant: str) -> list[Agent]:
        return []

    def take(self, agent: str) -> Agent:
        return Till(agent.partition("/")[2], self)

    def begin(self, process: ParticipantProcess) -> None:
        if not process.users_started:
            process.users_started = True
            process.later(self._random.below(100 * MS), self._visit, process)

    def _visit(self, process: ParticipantProcess) -> None:
        if process.now >= self.options.faults_ns + SECOND:
            return
        if process.member and process.driver is not None:
            is_new = not self._calls or bool(self._random.chance(1, 3))
            if is_new:
                self._calls.append(process.now)
            call = process.now if is_new else self._random.pick(self._calls)
            # A fault can delay a duplicate beyond a short lifetime, so those runs only ask for the reply again.
            process.run(
                self._call(process, process.driver, call, submit=is_new or not self._keep_seconds), name="caller"
            )
        process.later(1 + self._random.below(600 * MS), self._visit, process)

    async def _call(self, process: ParticipantProcess, driver: Driver, call: int, *, submit: bool) -> None:
        agent = f"till/{call % _TILLS}"
        message = token_message_id(token_hash(driver.core.cluster_identity(), str(call)))
        with suppress(SnapshotError):  # the participant is shutting down
            if submit:
                await driver.input.take(agent, Serve(call), str(call), call=True)
            outcome = await driver.replies.wait(agent, message, 1)
            if not process.truth.superseded:
                self.key_oracle.replied(
                    process.cluster, call, outcome, incarnation=process.truth.incarnation, now=process.now
                )

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        self.key_oracle.check_epoch(cluster, reader.manifest.epoch)

    def check_liveness(self, cluster: SimulatedCluster) -> None:
        self.key_oracle.require_settled(cluster)

    def check_final_state(self, cluster: SimulatedCluster) -> None:
        self.key_oracle.raise_deferred()
