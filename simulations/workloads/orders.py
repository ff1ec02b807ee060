"""Workload `orders`: till agents place orders. Desk agents charge them at an external bank and emit receipts.

It covers everything that a rollback must not repeat: a charge is a step, a human's approval is a question, and a
receipt is an output. Some orders come from external customers, who retry with the same idempotency key (`token`) until
they get an acknowledgement. An order's id derives from its message, so a repeated message is the same order.

An agent's *first name* is its name before any rename.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any, ClassVar, Final

import msgspec

from participant import Agent, Backoff, Context, QuestionExpired, Retry, handler, keyed, value
from participant.effects.ledger import EffectLedger
from participant.runtime.api.ingress.input_log import Taken
from protocol.errors import DryRun, Refused, SnapshotError
from protocol.ids import MessageId
from simulations.oracles.delivery.orders import check_orders, require_orders
from simulations.workloads.awaited import AwaitedWorkload
from simulations.workloads.external.bank import ArchiveSink, Outside, Ways
from simulations.workloads.external.shared_ledger import SharedEffects
from simulations.workloads.settling import Settler, answered_by_consulting
from simulations.world.event_queue import MS, SECOND
from simulations.world.names import Names, first_of
from simulations.world.prng import log_uniform, stream
from simulations.world.topologies import names_of
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from participant.effects.parked import Parked
    from participant.sinks.base import Sink
    from protocol.envelope import Envelope
    from protocol.offline.reader import EpochReader
    from simulations.cluster.api.world import ApiWorld
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.options import Options
    from simulations.workloads.base import Switch, Workload

ASKS: Final = 6
"""One in this many orders needs a human's approval."""
POLL_NS: Final = 300 * MS
"""Polling interval of the human approver."""
_AGAIN: Final = Retry(attempts=60, backoff=Backoff(first=0.02, maximum=1.0))


class Order(msgspec.Struct, frozen=True):
    """An order for a desk."""

    cents: int
    name: str = ""
    """The name of an external order, normally its idempotency key. Other orders are identified by their message id."""


class Half(msgspec.Struct, frozen=True):
    """One of the two messages of a pair. Its desk charges the pair when it has both, whichever comes last."""

    pair: str
    desk: str
    """The first name of the desk that charges it."""
    side: int
    """1 or 2."""


class Next(msgspec.Struct, frozen=True):
    """A till's own timer."""


class Till(Agent, kind="till"):
    """An agent that places orders at the desks that its participant can reach."""

    made = value(int, default=0)

    def __init__(
        self, name: str, *, desks: tuple[str, ...], tick: float, burst: int, switch: Switch, names: Names
    ) -> None:
        super().__init__(name)
        self._desks = desks
        self._names = names
        self._tick = tick
        self._burst = burst
        self._switch = switch
        self.ways: Ways | None = None
        """The client for external services, set before the process starts."""

    async def on_start(self, ctx: Context) -> None:
        """Start the timer."""
        ctx.after(self._tick, Next())

    @handler
    def on_next(self, ctx: Context, due: Next) -> None:
        """Place the next orders."""
        if not self._switch.on:
            return
        for number in range(self._burst):
            desk = self._desks[(ctx.message_id[0] + number) % len(self._desks)]
            assert self.ways is not None, "a process is connected before its turns begin"
            ctx.send(self._names.name_in(self.ways.incarnation, desk), Order(1 + ctx.message_id[1]))
            self.made -= 1
        self._begin_pair(ctx)
        ctx.after(self._tick, Next())

    def _begin_pair(self, ctx: Context) -> None:
        """Schedule both halves with random delays, so that they may arrive in the opposite order after a rollback."""
        assert self.ways is not None, "a process is connected before its turns begin"
        desk = self._desks[ctx.message_id[4] % len(self._desks)]
        for side in (1, 2):
            ctx.after(self.ways.pause(), Half(f"pair {ctx.message_id.hex()}", desk, side))

    @handler
    def on_half(self, ctx: Context, half: Half) -> None:
        """Forward a delayed half to its desk."""
        assert self.ways is not None, "a process is connected before its turns begin"
        ctx.send(self._names.name_in(self.ways.incarnation, half.desk), half)


class Desk(Agent, kind="desk"):
    """An agent that charges orders."""

    handled = keyed(str, int)
    """Order -> how often it was handled."""
    receipts = keyed(str, int)
    """Order -> the bank's receipt."""
    answers = keyed(str, str)
    """Order -> the human's answer."""
    taken = value(int, default=0)
    """Number of orders from tills."""
    halves = keyed(str, int)
    """Pair -> bit mask of the halves received."""
    pairs = keyed(str, int)
    """Pair -> the bank's receipt."""

    def __init__(self, name: str, *, patience: float) -> None:
        super().__init__(name)
        self._patience = patience
        self.ways: Ways | None = None
        """The client for external services, set before the process starts."""

    @handler
    async def on_order(self, ctx: Context, order: Order) -> None:
        """Charge an order, perhaps ask a human, and emit a receipt."""
        ways = self.ways
        assert ways is not None, "a process is connected before its turns begin"
        name = order.name or ctx.message_id.hex()
        draw = ctx.message_id[2]
        answer = ""
        if draw % ASKS == 0:
            try:
                answer = await ctx.ask({"order": name}, answer=str, timeout=self._patience if draw % 2 else None)
            except QuestionExpired:
                answer = "expired"
        try:
            result = await self._charge(ctx, ways, name, order.cents, forgiving=draw % 3 == 0)
        except DryRun:
            result = 0  # only forks get this answer
        self.handled[name] = self.handled.get(name, 0) + 1
        self.receipts[name] = result
        if answer:
            self.answers[name] = answer
        self.taken += not order.name
        ctx.emit("receipts", {"order": name, "result": result, "answer": "" if ways.asks_again else answer})

    @handler
    async def on_half(self, ctx: Context, half: Half) -> None:
        """Charge the pair if this half completes it."""
        ways = self.ways
        assert ways is not None, "a process is connected before its turns begin"
        self.halves[half.pair] = self.halves.get(half.pair, 0) | half.side
        if self.halves[half.pair] != 3:
            return
        number = int(half.pair[-2:], 16)
        try:
            self.pairs[half.pair] = await self._charge(ctx, ways, half.pair, 1 + number, forgiving=number % 3 == 0)
        except DryRun:
            self.pairs[half.pair] = 0

    async def _charge(self, ctx: Context, ways: Ways, name: str, cents: int, *, forgiving: bool) -> int:
        if forgiving:
            return await ctx.step(ways.charge, name, cents, idempotent=True, retry=_AGAIN)
        return await ctx.step(ways.charge_once, name, cents, resolve=ways.find, retry=_AGAIN)


class Orders(AwaitedWorkload):
    """The workload: a till and a desk on each participant, and an external bank, archive, customers and approver.

    In runs where agents can move, customers may retry an unacknowledged order on any participant.
    """

    messages: ClassVar[tuple[type, ...]] = (Order, Half, Next)
    has_external_effects: ClassVar[bool] = True
    may_differ_in_replay = True  # a till may be gone, or be switched off
    kinds: ClassVar[tuple[type[Agent], ...]] = (Till, Desk)

    def __init__(self, options: Options, targets: dict[str, tuple[str, ...]]) -> None:
        super().__init__(options, targets)
        random = stream(options.seed, "orders")
        self.outside: Outside
        """Bank and archive, made with the cluster."""
        self._latency_ns = log_uniform(random, 2 * MS, 200 * MS)
        self._patience = log_uniform(random, 500 * MS, 6 * SECOND) / SECOND
        self._human = stream(options.seed, "human")
        self._customers = stream(options.seed, "customers")
        self._pause_ns = log_uniform(random, 100 * MS, SECOND)
        self.waiting: dict[str, list[tuple[str, str, int]]] = {}
        """Participant -> orders of its customers that were not acknowledged: token, desk, cents."""
        self.acknowledged: dict[str, tuple[str, list[str]]] = {}
        """Token -> desk, and the participants whose input logs have the order."""
        self.lost: set[str] = set()
        """Tokens of acknowledged orders that no log has any more. Never iterated."""
        self.told: dict[str, str] = {}
        """Order -> the human's answer, if it was acknowledged."""
        self._disks_lost = 0
        self._numbers: dict[str, int] = {}
        self._strangers = stream(options.seed, "customers without a token")
        self._homes = names_of(options)
        self._ways: dict[ParticipantProcess, Ways] = {}
        self._settler = Settler(self, options)
        self._ledger = EffectLedger()
        """The shared effect ledger of worlds in which agents move."""

    def connected(self, cluster: SimulatedCluster) -> None:
        self.outside = Outside(cluster, there_ns=self._latency_ns)

    def agents(self, participant: str) -> list[Agent]:
        """A till, and a desk."""
        return [self.take(self.names.declared(f"{kind.kind}/{participant}")) for kind in self.kinds]

    def take(self, agent: str) -> Agent:
        kind, _, name = agent.partition("/")
        if kind == Desk.kind:
            return Desk(name, patience=self._patience)
        tick = max(self.options.tick_ns, 200 * MS) / SECOND
        desks = tuple(self._desks(first_of(name)))
        burst = min(self.options.burst, 2)
        return Till(name, desks=desks, tick=tick, burst=burst, switch=self.switch, names=self.names)

    def _desks(self, participant: str) -> list[str]:
        """The desks that a participant's channels lead to, by their first names."""
        if self.options.elsewhere:
            # Over all desks in a fixed order, so that a renamed agent repeats the same orders.
            return [f"desk/{name}" for name in self._homes]
        return [f"desk/{name}" for name in (participant, *self.targets[participant])]

    def initial_amount(self, agent: str) -> int:
        """Return 0: a fresh agent adds nothing to the total."""
        return 0

    def effect_ledger(self, process: ParticipantProcess) -> SharedEffects | None:
        shared = self.options.elsewhere and not self.options.own_ledgers
        return SharedEffects(self._ledger, Ways(self.outside, process)) if shared else None

    def sinks(self, process: ParticipantProcess) -> list[Sink]:
        return [ArchiveSink()]

    def connect(self, process: ParticipantProcess, sinks: list[Sink]) -> None:
        """Give a new process's agents and sinks their client for external services."""
        ways = Ways(self.outside, process)
        for sink in sinks:
            assert isinstance(sink, ArchiveSink)
            sink.ways = ways
        for agent in process.agents:
            self._connect(agent, ways)
        self._ways[process] = ways

    def taken(self, process: ParticipantProcess, agent: Agent) -> None:
        self._connect(agent, self._ways[process])

    def _connect(self, agent: Agent, ways: Ways) -> None:
        assert isinstance(agent, Till | Desk)
        agent.ways = ways

    def raise_fence(self, incarnation: int) -> None:
        self.outside.archive.raise_fence(incarnation)

    def disk_lost(self, participant: str) -> None:
        self._disks_lost += 1
        for token, (_, logs) in self.acknowledged.items():
            if participant in logs:
                logs.remove(participant)
                if not logs:
                    self.lost.add(token)
        # Answers stored on that disk are gone, so their questions may be asked again.
        self.told.clear()

    def share_services_with(self, other: Workload) -> None:
        assert isinstance(other, Orders)
        self.outside.bank.tokens.update(other.outside.bank.tokens)

    def check_fenced(self, incarnation: int) -> None:
        """Check that the archive is fenced at this incarnation.

        Raises:
            Violation: I23.
        """
        archive = self.outside.archive
        if "receipts" not in self.outside.cluster.fences:
            return  # a fork: its orders belong to the original
        if archive.fence.incarnation < incarnation:
            raise Violation(
                "I23", f"restore commands of incarnation {incarnation} were sent, but {archive.name} is not fenced"
            )

    def begin(self, process: ParticipantProcess) -> None:
        """Give the new member customers, and a human who answers its questions."""
        if process.users_started:
            return  # the process has rejoined after a rollback, and its users are still running
        process.users_started = True
        process.later(self._human.below(POLL_NS), self._poll, process, {})
        process.later(self._customers.below(self._pause_ns), self._customer, process)
        if self.options.losses:
            process.later(self._strangers.below(self._pause_ns), self._stranger, process)
        if self.options.settled:
            self._settler.begin(process)

    def parked(self, process: ParticipantProcess, turn: Parked) -> None:
        if not self._settler.takes_over(process, turn):
            super().parked(process, turn)

    # --- external input -----------------------------------------------------------------------------------------------

    def _customer(self, process: ParticipantProcess) -> None:
        """Submit a new order, retry an unacknowledged one, or occasionally repeat an acknowledged one."""
        waiting = self.waiting.setdefault(process.name, [])
        if self.switch.on and not waiting:
            number = self._numbers[process.name] = self._numbers.get(process.name, 0) + 1
            waiting.append((f"{process.name}-{number}", self._customers.pick(self._desks(process.name)), 1 + number))
        home = process.name
        if self.options.elsewhere:
            # A participant also serves customers of others.
            homes = [name for name, orders in self.waiting.items() if orders]
            home = self._customers.pick(homes) if homes and self._customers.chance(1, 2) else home
        if self.waiting[home] and process.member:
            process.run(self._submit(process, home, *self.waiting[home][0]), name="customer")
        else:
            process.later(self._pause_ns, self._customer, process)

    def _stranger(self, process: ParticipantProcess) -> None:
        """Submit an order without an idempotency key, and never retry it."""
        if self.switch.on and process.member:
            name = f"{process.name}-stranger-{process.now}"
            process.run(
                self._submit_once(process, name, self._strangers.pick(self._desks(process.name))), name="stranger"
            )
        process.later(1 + self._strangers.below(2 * self._pause_ns), self._stranger, process)

    async def _submit_once(self, process: ParticipantProcess, name: str, desk: str) -> None:
        try:
            async with asyncio.timeout(3):
                await process.submit(desk, Order(1 + len(self.acknowledged), name), "")
        except SnapshotError, TimeoutError:
            return  # the outcome is unknown
        self.acknowledged[name] = (desk, [process.name])

    async def _submit(self, process: ParticipantProcess, home: str, token: str, desk: str, cents: int) -> None:
        name = self.names.name_in(int(process.machine.incarnation), desk)
        taken: Taken | None
        try:
            async with asyncio.timeout(3):
                taken = await process.submit(name, Order(cents, token), token)
        except (SnapshotError, TimeoutError) as error:
            # The desk has been renamed, so another agent has the order.
            is_conflict = isinstance(error, Refused) and error.code == "token-conflict"
            taken = Taken(MessageId(b""), 0, duplicate=True) if is_conflict and name != desk else None
        if name != self.names.name_in(int(process.machine.incarnation), desk):
            # A rollback renamed the desk meanwhile. If the order was accepted afterwards, its target does not exist.
            self.waiting[home] = [order for order in self.waiting[home] if order[0] != token]
        elif taken is not None:
            probe = process.cluster.probes.hit
            if taken.duplicate:
                probe("input.duplicate")
            _, logs = self.acknowledged.setdefault(token, (desk, []))
            if taken.position and process.name not in logs:
                logs.append(process.name)
                if len(logs) > 1:
                    probe("input.in_two_logs")
            elif not taken.position:
                probe("input.known_here")
            probe("input.acknowledged")
            if self._customers.chance(7, 8):
                self.waiting[home] = [order for order in self.waiting[home] if order[0] != token]
        process.later(1 + self._customers.below(self._pause_ns), self._customer, process)

    # --- over the HTTP API --------------------------------------------------------------------------------------------

    def use_api(self, api: ApiWorld) -> None:
        """Start more customers and another approver, who use a `Client`."""
        api.clients.repeat(lambda: self._order_by_client(api), 300 * MS)
        api.clients.repeat(lambda: self._answer_by_client(api), 2 * SECOND)

    async def _order_by_client(self, api: ApiWorld) -> None:
        """Submit an order with an explicit idempotency key, possibly twice, or once with a client-generated key."""
        clients = api.clients
        random = api.clients.random
        losses = self._disks_lost
        home = random.pick(self._homes)
        desk = f"desk/{home}"
        order = Order(1, f"{home}-client-{clients.now}")
        name = self.names.now(desk)
        token = random.pick((order.name, ""))
        for _ in range(random.between(1, 2) if token else 1):
            try:
                taken = await clients.any().ingest(name, order, token=token, timeout=random.pick((0.5, 5)))
            except SnapshotError:
                continue  # the outcome is unknown
            # Ignore the acknowledgement if a disk was lost or the desk was renamed while it was in flight.
            if losses == self._disks_lost and name == self.names.now(desk):
                self.acknowledged[order.name] = (desk, list(api.connections.oracle.logs.get(taken.id.hex(), ())))

    async def _answer_by_client(self, api: ApiWorld) -> None:
        client = api.clients.any()
        losses = self._disks_lost
        with suppress(SnapshotError):
            for question in (await client.questions(partial=api.clients.random.chance(1, 2), timeout=2))[:2]:
                status = (await client.answer(question.token, "by client", timeout=2)).value
                if status == "taken" and not self.options.own_ledgers and losses == self._disks_lost:
                    self.told.setdefault(question.question["order"], "by client")

    # --- the human ----------------------------------------------------------------------------------------------------

    def _poll(self, process: ParticipantProcess, seen: dict[str, int]) -> None:
        """Answer open questions after a random, sometimes long delay, and occasionally twice."""
        for token, order in process.open_questions():
            asked_at = seen.setdefault(token, process.now)
            patience = self._human.below(round(self._patience * SECOND) * 2)
            if process.now - asked_at >= patience or not self.switch.on:
                seen[token] = process.now + SECOND
                answer = self._human.pick(("yes", "no"))
                process.run(self._answer(process, token, order, answer), name="human")
                if self._human.chance(1, 6):
                    process.run(self._answer(process, token, order, "twice"), name="human again")
        process.later(POLL_NS, self._poll, process, seen)

    async def _answer(self, process: ParticipantProcess, token: str, order: str, answer: str) -> None:
        try:
            if self.options.settled and self._human.chance(1, 2):
                status = await answered_by_consulting(process, token, answer)
            else:
                status = await process.answer(token, answer)
        except Refused, SnapshotError:
            return
        process.cluster.probes.hit(f"question.{status}")
        if status == "taken" and not self._ways[process].asks_again:
            self.told.setdefault(order, answer)

    # --- checks -------------------------------------------------------------------------------------------------------

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        """Check the orders in a cut.

        Raises:
            Violation: I6, I29.
        """
        if cluster.forked is not None:
            return  # forks do not charge orders
        where = f"epoch {reader.manifest.epoch}"
        for agent in reader.agents():
            if agent.startswith("desk/"):
                check_orders(f"{where}, {agent}", reader.state(agent).fields, self)

    def check_final_state(self, cluster: SimulatedCluster) -> None:
        """Check that all orders are charged, answered and have receipts.

        Raises:
            Violation: I6, I19, I29.
            LivenessViolation: I30.
        """
        require_orders(cluster, self)

    def external_requests(self) -> list[str]:
        return self.outside.requests

    def share(self, participant: str) -> int:
        """Return 0: a placed order counts negatively for its till, so the total starts and stays at zero."""
        return 0

    def held(self, fields: dict[str, Any]) -> int:
        """Return the till orders received minus those placed (`made` counts down)."""
        return int(fields.get("made", 0)) + int(fields.get("taken", 0))

    def carried(self, envelope: Envelope) -> int:
        """An order of a till counts one."""
        return int(envelope.type == "Order" and not msgspec.msgpack.decode(envelope.body, type=Order).name)
