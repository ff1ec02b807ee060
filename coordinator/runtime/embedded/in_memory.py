"""An in-memory coordinator for tests. It wraps the production ledger and leader in convenience methods.

Epochs and rollbacks start only on request. Store I/O runs on the event loop, so thread scheduling cannot affect
ordering.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import itertools
import math
from typing import TYPE_CHECKING, Final

import msgspec

from coordinator.leader.ages import Ages, epoch_started
from coordinator.leader.events import AbortRequested, CommandRequested, EpochTriggered, PolicyChanged, TimerFired
from coordinator.leader.limits.meter import NEVER
from coordinator.leader.members import unfit_log
from coordinator.ledger import Ledger, RegisterCommand, RollbackCommand, TopologyCommand, encode_command, parse_result
from coordinator.ledger.commands import OverruleCommand
from coordinator.ledger.records import COMMITTED, DONE
from coordinator.policy import HISTORY_NS, PolicySettings
from coordinator.runtime.embedded.coordinator import EmbeddedCoordinator
from protocol.control.messages import Register
from protocol.control.quantities import quantity_of
from protocol.epochs.stored import read_outline
from protocol.errors import Refused
from protocol.ids import ClusterIdentity
from protocol.limits import CONCURRENT_EPOCHS_MAX
from protocol.offline.reader import EpochReader
from protocol.shards import is_balanced
from protocol.storage import mint_identity

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from coordinator.leader.events import Event, Propose
    from coordinator.ledger import Result
    from protocol.control.messages import ToCoordinator
    from protocol.control.rules import VerdictState
    from protocol.epochs.manifest import Manifest
    from protocol.ids import ClusterName, Instant
    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore
    from protocol.restore.forks import Fork


_POLICY: Final = PolicySettings(kind="manual", pause_ns=0, max_concurrent=CONCURRENT_EPOCHS_MAX, recovery="manual")


class InMemoryCoordinator(EmbeddedCoordinator):
    """Coordinates a test's cluster. It begins to lead when the first participant registers, with that one's durability.

    Attributes:
        identity: The cluster's identity; by default a new one, so that no other cluster's steps are taken for its own.
    """

    lasts = False
    """The cluster is temporary, so no folder or log is bound to it: the next test may reuse them."""

    def __init__(
        self,
        *,
        cluster: ClusterName,
        store: ObjectStore,
        keys: ClusterKeys,
        identity: str = "",
        fork: Fork | None = None,
        history: bool = False,
    ) -> None:
        self.identity = ClusterIdentity(identity or mint_identity())
        self._given_ages = _GivenAges()
        if fork is not None:
            self._given_ages.given = {epoch_started(fork.epoch): 0}  # timers resume with their remaining time
        self._call_at: Callable[[int, Callable[[], None]], object] | None = None
        self._limit_timers: set[int] = set()
        self._numbers = itertools.count(1)
        self._held: list[Propose] | None = None
        """Topology changes deferred while a rollback is being prepared; otherwise None."""
        self._placed: Mapping[str, tuple[str, ...]] = {}
        """Participant -> the agents that it declares after that rollback."""
        super().__init__(
            Ledger(cluster),
            store,
            keys,
            policy=msgspec.structs.replace(_POLICY, keep_history_ns=HISTORY_NS if history else 0),
            identity=self.identity,
            ages=self._given_ages,
            fences={},
            fork=fork,
            threads=lambda *_: _Inline(),
        )

    def message_arrived(self, connection: int, message: ToCoordinator) -> None:
        """Handle a participant's message, becoming the leader on the first registration."""
        if isinstance(message, Register) and not self.leader.leading:
            self.lead()
            self.configure(durability=message.durability)
        if isinstance(message, Register) and unfit_log(
            self.ledger.state.participants.get(message.participant), message
        ):
            # The participant's code cannot load its log. Production would wait for a compatible deploy, but a test has
            # none. Register without resuming, so that the test sees it as lost and can restore.
            message = msgspec.structs.replace(message, resumes=None, unfit=None)
        super().message_arrived(connection, message)

    def feed(self, event: Event) -> None:
        """Handle an event, and set the next timer of limits on the participants' clock."""
        super().feed(event)
        due = NEVER if self.leader.limits is None else self.leader.limits.due
        if due != NEVER and due not in self._limit_timers and self._call_at is not None:
            self._limit_timers.add(due)
            self._call_at(due, lambda: self._limits_due(due))

    def _limits_due(self, due: int) -> None:
        self._limit_timers.remove(due)
        self.feed(TimerFired())

    def configure(self, **settings: object) -> None:
        """Change settings of the policy."""
        policy = msgspec.structs.replace(self.ledger.policy, **settings)
        self._request(lambda request: PolicyChanged(request=request, policy=policy))

    # --- participants -------------------------------------------------------------------------------------------------

    @property
    def lost(self) -> tuple[str, ...]:
        """Members that have died and have not continued from their log, sorted."""
        return tuple(member.id for member in self.ledger.participants.lost_members())

    async def wait_registered(self, *names: str) -> None:
        """Wait until exactly these participants have a session."""
        await self._wait(lambda: {record.id for record in self.ledger.participants.all() if record.live} == {*names})

    async def wait_members(self, *names: str) -> None:
        """Wait until exactly these participants are members and have accepted the topology."""
        await self._wait(
            lambda: (
                not self.ledger.participants.topology_is_stale
                and self.ledger.state.incarnation_begun
                and not self.leader.statistics()["members_not_ready"]
                and {member.id for member in self.ledger.state.topology.members} == {*names}
            )
        )

    async def wait_balanced(self) -> None:
        """Wait until no member has more than its fair share of shards, and none are on their way."""

        def balanced() -> bool:
            state = self.ledger.state
            return not state.suspended_shards() and is_balanced(state.topology.members)

        await self._wait(
            lambda: not self.ledger.epochs.open() and not self.leader.waits_for(self.clock.now()) and balanced()
        )

    # --- epochs -------------------------------------------------------------------------------------------------------

    async def epoch(self, reason: str = "manual") -> int:
        """Take an epoch as soon as one can start, and return its number when it is committed.

        Raises as `wait_epoch`.
        """
        await self._wait(lambda: not self.leader.waits_for(self.clock.now()))
        number = self.start_epoch(reason)
        await self.wait_epoch(number)
        return number

    def start_epoch(self, reason: str = "manual") -> int:
        """Start an epoch, and return its number at once.

        Raises:
            Refused: None can start now.
        """
        return int(self._request(lambda request: EpochTriggered(request=request, reason=reason))["epoch"])

    def abort(self, number: int, reason: str) -> None:
        """End an epoch without a manifest."""
        self._request(lambda request: AbortRequested(request=request, epoch=number, reason=reason))

    async def wait_epoch(self, number: int) -> Manifest:
        """Wait until this epoch has ended.

        Raises:
            Refused: The epoch was aborted.
        """
        record = self.ledger.epochs.get(number)
        if record is None:
            raise Refused("epoch-aborted", f"epoch {number} is not known")
        await self._wait(lambda: not record.open)
        if record.state != COMMITTED:
            assert record.abort is not None
            why = ": ".join(filter(None, (record.abort.participant, record.abort.phase, record.abort.cause)))
            raise Refused("epoch-aborted", f"epoch {number} was aborted: {why}")
        return read_outline(self._store, number)

    def follow(self, now: Callable[[], int], call_at: Callable[[int, Callable[[], None]], object]) -> None:
        """Make the wall clock and limits follow the participants' clock, so that the timers in an epoch are exact."""
        self.leader.limits_clock = now
        self._call_at = call_at
        offset = self.clock.wall() - now()
        self.clock.wall = lambda: offset + now()  # type: ignore[method-assign]  # the driver has this very clock

    def manifest(self, number: int) -> Manifest:
        """The manifest of a committed epoch."""
        return EpochReader.open(self._store, number).manifest

    # --- rules --------------------------------------------------------------------------------------------------------

    def verdicts(self) -> dict[str, tuple[VerdictState, int, str]]:
        """Return (verdict, epoch, explanation) for each rule, by name."""
        rules = self.ledger.state.rules.items()
        return {name: self.ledger.rules.status_of(rule) for name, rule in rules if not quantity_of(name)}

    async def wait_verdicts(self, number: int) -> None:
        """Wait until all rules that have a host have their verdict on this epoch."""
        rules = self.ledger.state.rules
        hosts = self.ledger.rules.live_hosts
        await self._wait(lambda: all(rule.judged >= number or not hosts(rule) for rule in rules.values()))

    def overrule(self, rule: str) -> None:
        """Release the outputs that a rule withholds.

        Raises:
            Refused: There is no such rule, or it only alerts.
        """
        self._request(lambda request: CommandRequested(request=request, command=OverruleCommand(rule=rule)))

    # --- rollbacks ----------------------------------------------------------------------------------------------------

    async def roll_back(
        self,
        epoch: int,
        *,
        placement: Mapping[str, tuple[str, ...]] | None = None,
        elapsed_ns: int = 0,
        renames: tuple[tuple[str, str], ...] = (),
    ) -> dict[str, str]:
        """Take all registered participants back to an epoch, and wait until they have loaded it.

        Args:
            epoch: A committed epoch; 0: the start of the cluster.
            placement: Participant -> the agents that its program declares from now on.
            elapsed_ns: Time since the epoch. Timers that were due meanwhile are overdue.
            renames: Pairs of an agent of the epoch and its new name. `placement` has the new names.

        Returns:
            Participant -> digest of the state that it has loaded.

        Raises:
            Refused: The leader refuses, or a participant cannot load its part.
        """
        self._given_ages.given = {epoch_started(epoch): elapsed_ns}
        participants = self.ledger.participants
        before = {
            member.id: member.declared
            for member in participants.all()
            if member.live and member.id in (placement or ())
        }
        placed = {name: agents for name, agents in (placement or {}).items() if name in before}
        # In production, changing the declared agents takes a restart, and the rollback precedes the next topology. Here
        # the participants keep running, so that topology must be deferred explicitly.
        held = self._held = []
        self._placed = placed
        names = dict(renames) if epoch else self._renames_at_the_start(dict(renames), placed)
        # The leader renames no agent whose old name is declared. A test may want a new agent under that name.
        freed = names.keys() - names.values()
        placed = {name: tuple(agent for agent in agents if agent not in freed) for name, agents in placed.items()}
        renames = tuple(names.items())
        try:
            self._declare(placed)
            moves = tuple(
                (agent, name) for name in placed for agent in placed[name] if participants.host_of(agent) != name
            )
            begun = _accepted(await self.restore(epoch, "a test asked for it", moves, renames=renames), "restore-")
        except BaseException:
            self._declare(before)
            raise
        finally:
            self._held = None
            self._placed = {}
            self._proposed.extend(held)
            self.feed(TimerFired())
        record = self.ledger.state.rollbacks[begun["incarnation"]]
        await self._wait(lambda: not record.running)
        if record.state != DONE:
            why = f"{record.participant}: {record.failure}" if record.why else "another rollback has begun"
            raise Refused(f"restore-{record.why or record.state}", why)
        return {name: member.state for name, member in record.members.items()}

    def _renames_at_the_start(self, renames: dict[str, str], placed: Mapping[str, tuple[str, ...]]) -> dict[str, str]:
        """Translate renames from the agents' initial names, which tests use, to the leader's current names."""
        now = self.ledger.lineage.names_since(0, ())
        back = {first: first for agents in placed.values() for first in agents if first in now}
        return {now.get(first, first): new for first, new in (back | renames).items() if now.get(first, first) != new}

    def _declare(self, placement: Mapping[str, tuple[str, ...]]) -> None:
        """Register participants again with other agents. All give theirs up first, because no agent has two hosts."""
        for name, agents in (*((name, ()) for name in placement), *placement.items()):
            record = self.ledger.state.participants[name]
            command = RegisterCommand(
                id=("test", next(self._numbers)),
                term=self.ledger.state.term,
                participant=name,
                boot_id=record.boot_id,
                address=record.address,
                agents=agents,
                agent_versions=record.agent_versions,
                targets=record.targets,
                build=record.build,
                kinds=record.kinds,
                hosts=record.hosts or msgspec.UNSET,
                durability=self.ledger.policy.durability,
            )
            _accepted(parse_result(self.ledger.apply(encode_command(command, at=self.clock.wall()))), "restore-")

    # --- internals ---

    def _submit(self, proposal: Propose) -> None:
        if self._held is not None and isinstance(proposal.command, TopologyCommand):
            self._held.append(proposal)
        else:
            super()._submit(proposal)

    def _entry(self, proposal: Propose) -> str:
        if self._placed and isinstance(proposal.command, RollbackCommand):
            self._declare(self._placed)
            command = msgspec.structs.replace(proposal.command, membership=self.ledger.state.membership)
            proposal = msgspec.structs.replace(proposal, command=command)
        return super()._entry(proposal)

    async def _write_ages(self) -> None:
        self._ages = None  # no later process reads them

    def _request(self, make: Callable[[str], Event]) -> Result:
        """Feed a request that needs only the ledger, and so has its answer at once."""
        answer = self._requests["test"] = asyncio.get_running_loop().create_future()
        self.feed(make("test"))
        del self._requests["test"]
        if self.failure is not None:
            raise self.failure
        return _accepted(answer.result())

    async def _wait(self, condition: Callable[[], bool]) -> None:
        await self.changes.wait_until(lambda: self.failure is not None or condition(), math.inf)
        if self.failure is not None:
            raise self.failure
        await asyncio.sleep(0)  # let scheduled commands reach the participants first


def _accepted(result: Result, prefix: str = "") -> Result:
    if not result["ok"]:
        raise Refused(prefix + result["code"], result["sentence"])
    return result


class _GivenAges(Ages):
    """Lets a test say how long ago an epoch was."""

    def __init__(self) -> None:
        super().__init__()
        self.given: dict[str, int] = {}

    def of(self, what: str, now: Instant) -> int | None:
        return self.given.get(what, super().of(what, now))


class _Inline(concurrent.futures.Executor):
    """Does work at once, in the caller's thread."""

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> concurrent.futures.Future[T]:
        future: concurrent.futures.Future[T] = concurrent.futures.Future()
        try:
            future.set_result(fn(*args, **kwargs))
        except Exception as error:  # noqa: BLE001 - the caller gets it
            future.set_exception(error)
        return future
