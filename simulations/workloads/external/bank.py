"""Two external services whose effects no rollback reverts: a bank that charges orders, and an archive of receipts.

A request arrives after a delay, even if its caller has died meanwhile. The response is delivered only to a live caller.
The bank has two endpoints. The idempotent one charges once per `token` (the step id). The other charges on every
request, but can be queried by token. The archive is an output sink that rejects fenced writers.

Run options: `settled` (an operator decides steps in doubt), `losses` (entire disks are lost).
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from blake3 import blake3

from participant import DidNotHappen, InDoubt
from participant.machine.outbox import DELIVERED, DUPLICATE, Receipt
from participant.sinks.base import SinkError, keeps_receipts
from protocol.errors import SnapshotError
from protocol.outputs.output import FenceState, FencingToken
from simulations.oracles.delivery.leases import FormerHosts, FormerWriters
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from participant.sinks.base import SinkOutput
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.world.prng import Prng

PAUSE_NS_MAX: Final = 400 * MS
FAILS: Final = 24
"""One in this many requests fails before taking effect, and equally many fail afterwards."""


class Charge(NamedTuple):
    """A charge that the bank made."""

    order: str
    cents: int
    token: str
    result: int
    at: int


class BankFailed(Exception):
    """A request failed in a way that leaves its outcome unknown to the caller."""


class Bank:
    """Records charges, and detects double charges."""

    def __init__(self) -> None:
        self.charges: dict[str, Charge] = {}
        """Order -> its charge, for orders of this cluster."""
        self.tokens: dict[str, Charge] = {}
        """Token -> its charge, for orders of all clusters that use the bank."""
        self.void: dict[str, int] = {}
        """Token -> when the bank reported it as not charged. Requests sent before then are rejected on arrival."""
        self.repeated = 0

    def charge(
        self, order: str, cents: int, token: str, *, sent: int, at: int, forgiving: bool, allow_repeat: bool = False
    ) -> int:
        """Charge an order and return its receipt number.

        Args:
            order: The order id.
            cents: The amount.
            token: The step id.
            sent: When the request was sent.
            at: When it arrived.
            forgiving: Whether to deduplicate by token.
            allow_repeat: Whether a second charge is acceptable, because the record of the first may be lost.

        Raises:
            Violation: The order is charged twice, or the token is reused for another order (I29).
        """
        before = self.tokens.get(token)
        if before is not None:
            if (before.order, before.cents) != (order, cents):
                raise Violation("I29", f"token {token} charges {before.order}, and now {order}")
            if forgiving:
                self.repeated += 1
                return before.result
        elif sent <= self.void.get(token, -1):
            raise BankFailed("too late")
        known = self.charges.get(order)
        if known is not None and not allow_repeat:
            raise Violation(
                "I29",
                f"order {order} is charged at {known.at / 1e6:.3f} ms as {known.token}, "
                f"and at {at / 1e6:.3f} as {token}",
            )
        result = int.from_bytes(blake3(f"{order} {cents}".encode()).digest(length=6), "big")
        charge = self.charges[order] = self.tokens[token] = Charge(order, cents, token, result, at)
        return charge.result

    def find(self, token: str, *, at: int) -> int | None:
        """Return the receipt of a token's charge. If there is none, void its in-flight requests and return None."""
        known = self.tokens.get(token)
        if known is not None:
            return known.result
        self.void[token] = at
        return None


class Archive:
    """Receipts that agents emitted, by token."""

    name = "receipts"

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self.fence = FenceState()
        self.kept: dict[str, bytes] = {}
        self.duplicates = 0

    def raise_fence(self, incarnation: int) -> None:
        """Refuse older writers from now on."""
        self.fence.raise_fence(incarnation)

    def open(self, writer: FencingToken) -> None:
        self.fence.admit(writer.of(""), self.name)

    def take(self, writer: FencingToken, outputs: Sequence[SinkOutput]) -> list[Receipt]:
        self.fence.admit(writer.of(""), self.name)
        released = self._cluster.truth.outputs
        released.writes(writer)
        receipts = []
        for output in outputs:
            known = self.kept.get(output.token)
            released.taken(output, known)
            if known is None:
                self.kept[output.token] = output.payload
            else:
                self.duplicates += 1
                self._cluster.probes.hit("output.repeated")
            receipts.append(DELIVERED if known is None else DUPLICATE)
        return receipts


class Outside:
    """Bank and archive of one run."""

    def __init__(self, cluster: SimulatedCluster, *, there_ns: int) -> None:
        self.cluster = cluster
        self.bank = Bank()
        self.archive = Archive(cluster)
        self.former_hosts = FormerHosts()
        self.former_writers = FormerWriters()
        self.there_ns = there_ns
        """Maximum one-way latency."""
        self.requests: list[str] = []
        """A description of every request sent."""


class Ways:
    """One process's client for the bank and the archive."""

    def __init__(self, outside: Outside, process: ParticipantProcess) -> None:
        self._outside = outside
        self._process = process
        streams = [
            stream(process.cluster.options.seed, f"{name}:{process.name}:{process.number}")
            for name in ("outside", "doubt")
        ]
        # Hide the generators in a callable. Steps compare their owner's attributes, so clients would never be equal.
        self._dice: Callable[[int], Prng] = streams.__getitem__

    @property
    def _random(self) -> Prng:
        return self._dice(0)

    @property
    def _doubt(self) -> Prng:
        return self._dice(1)

    async def charge(self, order: str, cents: int, *, token: str) -> int:
        """Charge through the idempotent endpoint."""
        return int(await self._charge(order, cents, token, forgiving=True))

    async def charge_once(self, order: str, cents: int, *, token: str) -> int:
        """Charge through the non-idempotent endpoint."""
        if self._outside.cluster.options.own_ledgers:
            self._outside.former_hosts.charges(self._process, order)
        if self._outside.cluster.options.database:
            self._outside.former_writers.charges(self._process, token)
        return int(await self._charge(order, cents, token, forgiving=False))

    async def find(self, token: str) -> int | DidNotHappen | InDoubt:
        """Resolve a step by asking whether it was charged. With `Options.settled`, the bank sometimes cannot say."""
        outside = self._outside
        self._process.cluster.probes.hit("effect.in_doubt")
        if outside.cluster.options.own_ledgers:
            outside.former_hosts.asks(self._process)
        outside.former_writers.asks(self._process, token)
        if outside.cluster.options.settled and self._doubt.chance(1, 2):
            return InDoubt("the bank is closed")
        while True:
            try:
                receipt = await self.request(lambda: outside.bank.find(token, at=outside.cluster.world.now))
            except BankFailed:
                continue  # retry, because a resolver that gives up would park the turn
            return DidNotHappen() if receipt is None else int(receipt)

    async def _charge(self, order: str, cents: int, token: str, *, forgiving: bool) -> Any:  # noqa: ANN401 - the bank's answer
        outside = self._outside
        sent = self._outside.cluster.world.now

        def arrive() -> int:
            repeated = outside.bank.repeated
            # After a rollback the other half may complete a pair. Without its old ledger, the desk cannot know it paid.
            options = outside.cluster.options
            allow_repeat = (options.losses or options.own_ledgers) and order.startswith("pair ")
            result = outside.bank.charge(
                order,
                cents,
                token,
                sent=sent,
                at=outside.cluster.world.now,
                forgiving=forgiving,
                allow_repeat=allow_repeat,
            )
            outside.cluster.trace.note(outside.cluster.world.now, "bank", "Charged", f"{order} {token}", order.encode())
            if outside.bank.repeated > repeated:
                outside.cluster.probes.hit("effect.repeated_with_token")
            if not self._process.alive:
                outside.cluster.probes.hit("effect.caller_died")
            return result

        return await self.request(arrive)

    async def open_archive(self, writer: FencingToken) -> None:
        """See `Sink.open`."""
        await self.request(lambda: self._outside.archive.open(writer))

    async def archive(self, writer: FencingToken, outputs: Sequence[SinkOutput]) -> list[Receipt]:
        """See `Sink.deliver`."""
        receipts: list[Receipt] = await self.request(lambda: self._outside.archive.take(writer, outputs))
        return receipts

    @property
    def incarnation(self) -> int:
        """The process's current incarnation."""
        return int(self._process.machine.incarnation)

    @property
    def asks_again(self) -> bool:
        """Whether an agent's new host lacks earlier answers, so that it asks again and may get different ones."""
        return self._outside.cluster.options.own_ledgers

    def pause(self) -> float:
        """Return a random delay in seconds, which differs when a turn reruns after a rollback."""
        return self._random.below(PAUSE_NS_MAX) / SECOND

    def wall(self) -> int:
        """Wall clock, nanoseconds."""
        return self._outside.cluster.wall(self._process.name)

    async def request(self, arrive: Callable[[], Any]) -> Any:  # noqa: ANN401 - whatever it gives
        """Send a request to an external service and wait for the response.

        Args:
            arrive: Executes the request on arrival, and returns the response.

        Raises:
            BankFailed: The request or its response was lost.
        """
        process = self._process
        random = self._random
        self._outside.requests.append(f"a request of {process.name} at {process.now / 1e6:.3f} ms")
        answer: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        latency_ns = random.below(self._outside.there_ns)
        process.world.at(process.now + latency_ns, random, self._arrived, arrive, answer)
        response = await answer
        if isinstance(response, Exception):
            raise response
        return response

    def _arrived(self, arrive: Callable[[], Any], answer: asyncio.Future[Any]) -> None:
        process = self._process
        random = self._random
        if process.cluster.forked is not None:
            raise Violation("I37", f"a dry-run fork sent an external request from {process.name}")
        response: Any
        draw = random.below(FAILS) if not process.cluster.healing else FAILS
        try:
            response = BankFailed("not reached") if draw == 0 else arrive()
        except (SnapshotError, BankFailed) as error:
            response = error
        if draw == 1 and not isinstance(response, Exception):
            response = BankFailed("no answer")
        process.world.after(random.below(self._outside.there_ns), random, process.enter, _answer, answer, response)


class ArchiveSink:
    """The `Sink` through which a process writes to the archive."""

    name = Archive.name

    def __init__(self) -> None:
        self.ways: Ways | None = None

    async def open(self, writer: FencingToken) -> None:
        await self._asked(self._ways.open_archive(writer))

    @keeps_receipts
    async def deliver(self, writer: FencingToken, outputs: Sequence[SinkOutput]) -> list[Receipt]:
        receipts: list[Receipt] = await self._asked(self._ways.archive(writer, outputs))
        return receipts

    async def raise_fence(self, incarnation: int) -> None:
        """Not supported: the coordinators raise this fence, through `SinkFence`."""
        raise NotImplementedError

    async def close(self) -> None:
        pass

    @property
    def _ways(self) -> Ways:
        assert self.ways is not None, "a process is connected before it begins"
        return self.ways

    async def _asked(self, request: Any) -> Any:  # noqa: ANN401 - an awaitable of anything
        try:
            return await request
        except BankFailed as error:
            raise SinkError(self.name, str(error)) from None


class SinkFence:
    """The archive's fence, as a `coordinator.leader.fences.Fence`."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster

    def raise_to(self, incarnation: int, epoch: int) -> None:
        del epoch
        self._cluster.workload.raise_fence(incarnation)


def _answer(answer: asyncio.Future[Any], response: object) -> None:
    if not answer.done():
        answer.set_result(response)
