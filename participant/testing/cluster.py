"""A whole cluster in memory, for tests of your own agents: no sockets, no processes, and a clock that the test moves.

::

    async with Cluster(Buyer("main"), Ledger("main")) as cluster:
        await cluster.send("buyer/main", Order("o1", 500))
        await cluster.idle()
        await cluster.advance(60)                      # durable timers fire
        epoch = await cluster.epoch()
        assert epoch.state("ledger/main")["total"] == 500
        assert epoch.total(lambda agent, state: state["total"]) == 500

Each agent gets a participant of its own, unless you put several into a list. Participants are real: their turns, cuts
and formats are those of production, and they exchange encoded, signed and acknowledged frames. So is the coordinator,
which keeps its ledger in memory, and begins epochs and rollbacks only on request.

The cluster's clock moves with `advance`. Otherwise it moves only a little, while messages travel or the cluster waits
for something real (a thread that writes, a handler that awaits). What your handlers await themselves takes real time.
"""

from __future__ import annotations

import asyncio
import logging
import math
import shutil
import tempfile
import warnings
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from os import PathLike
from time import monotonic_ns
from typing import TYPE_CHECKING, Any, Final, Literal, Self, cast

from participant.agents.agent import Agent
from participant.agents.calls.errors import CallTimeout
from participant.agents.failures.policies import DeadLettered
from participant.agents.mailbox.cancelling import WhenBusy
from participant.agents.messaging.messages import MessageRegistry
from participant.agents.scheduling.schedules import NS_PER_SECOND, duration_ns
from participant.clients.client import Client, client_with
from participant.effects.backend import MemoryEffects
from participant.events import ParticipantEvent
from participant.hooks import Hook
from participant.rules.cut import EpochView as EpochView  # noqa: PLC0414 - programs import it from here
from participant.rules.declared_quantities import quantity_rules
from participant.rules.quantity import Quantity
from participant.rules.rule import Rule, Verdict, listed_rules
from participant.runtime.api.calling.quiet import QUIET_WANTED
from participant.runtime.api.calling.stream import Stream
from participant.runtime.api.calling.task_handle import TaskHandle, unfinished
from participant.runtime.api.calling.undo_methods import UndoMethods
from participant.runtime.cluster.operators.failures import Decided
from participant.runtime.execution.steps.settlement import AnswerResult, Question, Settlement
from participant.runtime.network.connection.local import LocalControl
from participant.runtime.network.transports.memory import Faults, MemoryHub, MemoryTransport
from participant.runtime.participant import Participant
from participant.runtime.shared.program import hosted_classes
from participant.runtime.shared.user_code.hooks import listed_hooks
from participant.sinks.base import Sink
from participant.sinks.memory import MemorySink
from participant.sources import Source, idle_readers, listed_sources
from participant.state.encoding.serializers import allow_own_pickle
from participant.testing.backend import ClusterBackend
from participant.testing.clock import ManualClock
from participant.testing.coordinator import coordinator_in_memory
from participant.testing.moment import Moment
from participant.testing.stand_ins import StandIns
from participant.testing.waits import POLL_SECONDS, Waits
from protocol.control.tasks import TaskAction, TaskStatus
from protocol.epochs.stored import read_outline
from protocol.errors import ConfigError, LimitExceeded, NoHost, Refused, UnknownAgent
from protocol.ids import cluster_name
from protocol.keys import ClusterKeys
from protocol.limits import IDLE_AFTER_SECONDS, STEPS_MAX
from protocol.offline.work import work_in
from protocol.ports import ObjectStore
from protocol.settings import read_strict
from protocol.storage import mint_identity
from protocol.storage.memory import MemoryStore

if TYPE_CHECKING:
    from types import TracebackType

    from participant.runtime.lifecycle.driver import Driver

log = logging.getLogger("cleancut.testing")

SECRET: Final = b"a secret for clusters in tests.."
"""The secret of every `Cluster`."""
_STEP_NS: Final = 10_000_000
"""How far the clock advances per poll while the cluster waits for real work."""
_QUIET_ROUNDS: Final = 3
_QUIET_ROUNDS_WITH_SOURCES: Final = 24
"""A record passes through several tasks before it causes a turn."""
_SLOW_NS: Final = 10_000_000_000
"""Real time after which a wait logs a warning."""
_PATIENCE_NS: Final = 2_000_000_000
"""Real time before a call may fast-forward the clock, so that another test task can answer or cancel first."""
_TRAVEL_STEPS_MAX: Final = 100_000
_TASK_SECONDS: Final = 3_600
_TASK_POLL_SECONDS: Final = 0.05


def _driver(participant: Participant) -> Driver:
    return participant._running()  # noqa: SLF001 - internal API


def _writes_turns(participant: Participant) -> bool:
    turn_log = _driver(participant).turn_log
    return turn_log is not None and turn_log.writing


def _named(participant: Participant) -> list[Agent]:
    return [host.agent for host in _driver(participant).roster.hosts if not host.on_demand]


class Cluster(UndoMethods):
    """Participants, a network, a coordinator and a store in this process.

    Args:
        agents: One participant for each agent, or for each list of agents. Participants are called ``p1``, ``p2`` and
            so on.
        hosts: As for `Participant`. All participants share these kinds; an empty list among `agents` is one more of
            them.
        idle_after: As for `Participant`, on the cluster's clock.
        max_steps: As for `Participant`.
        messages: As for `Participant`; not needed.
        sinks: Where agents emit to; `cleancut.sinks.MemorySink` is one for tests. Shared by all participants.
        sources: As for `Participant`; `cleancut.streams.MemorySource` is one for tests. Shared by all participants.
        hooks: As for `Participant`. Shared by all participants.
        rules: As for `Participant`. All participants have them, and `epoch` waits for their `verdicts`.
        quantities: As for `Participant`.
        faults: What happens to frames on the network: see `participant.runtime.network.transports.memory`.
        store: Default: one in memory, gone with the cluster.
        local: Folder for what participants keep on their own disks, such as outside input. Without one, a rollback that
            undoes the work of an input also loses the input.
        durability: ``epoch``, or ``turn``, which needs `local`. With ``turn``, `resume` brings crashed participants
            back, and the others notice nothing.
        history: Record turns, for the list of tasks and their counts. Default: yes, unless you give a `store`.
        now: The time of day at which the clock begins, for ``ctx.now``, ``ctx.at`` and ``ctx.every``. Default: the real
            one.
        raise_errors: Raise a handler's error from the `call`, `idle` or `advance` that is waiting, or else at the end
            of the cluster. Its failure policy still applies. Without this, the error is only logged.
        strict: As for `Participant`.
    """

    def __init__(
        self,
        *agents: Agent | Sequence[Agent],
        hosts: Iterable[type[Agent]] | Mapping[type[Agent], Callable[[str], Agent]] = (),
        idle_after: float | str | None = IDLE_AFTER_SECONDS,
        max_steps: int = STEPS_MAX,
        messages: Iterable[type] = (),
        sinks: Iterable[Sink] = (),
        sources: Iterable[Source] = (),
        hooks: Iterable[Hook] = (),
        rules: Iterable[Rule] = (),
        quantities: Mapping[str, Quantity] | None = None,
        faults: Faults | None = None,
        store: ObjectStore | None = None,
        local: str | None = None,
        durability: Literal["epoch", "turn"] = "epoch",
        now: datetime | None = None,
        raise_errors: bool = False,
        history: bool | None = None,
        strict: bool | int = True,
    ) -> None:
        self._hosted = hosted_classes(hosts)
        if not agents and not self._hosted:
            raise ConfigError("agents", "a cluster needs at least one agent, or a kind in hosts=")
        self._groups = [(group,) if isinstance(group, Agent) else tuple(group) for group in agents or [()]]
        self._messages = tuple(messages)
        self._sinks = tuple(sinks)
        self._sources = listed_sources(sources)
        self._on_demand = [*self._hosted, *(source.reader_class for source in self._sources)]
        self._hooks: Sequence[Hook] = listed_hooks(hooks)
        self._rules = listed_rules([*listed_rules(rules), *quantity_rules({} if quantities is None else quantities)])
        self._stand_ins: StandIns | None = None
        self._raise_errors = raise_errors
        read_strict("strict", strict)
        self._handler_error: BaseException | None = None
        """The first error since the last one was raised. Later ones are often its consequences, and are only logged."""
        self._has_started = False
        self._local = local
        if local is None and any(cls.__cleancut_fallback__ for cls in self._hosted):
            # A workflow's name is an idempotency key, and those need an input log.
            self._local = tempfile.mkdtemp(prefix="cleancut-test-")
            weakref.finalize(self, shutil.rmtree, self._local, ignore_errors=True)
        self._idle_after = idle_after
        self._max_steps = max_steps
        self._durability = durability
        self._name = cluster_name("test")
        self.clock = ManualClock(now)
        self._waits_by_loop: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, Waits] = weakref.WeakKeyDictionary()
        self.hub = MemoryHub(faults=faults)
        self.store: ObjectStore = MemoryStore(self._name) if store is None else store
        self._history = store is None if history is None else history
        self.coordinator = coordinator_in_memory(
            self._name, self.store, ClusterKeys.from_secret(SECRET), self.clock, history=self._history
        )
        self.effects = MemoryEffects()
        """The effect ledger. All participants share it, and it survives their crashes."""
        self.client: Client = client_with(ClusterBackend(self))
        """A `Client`, for the code under test. Its calls move the cluster's clock, as `call` does."""
        self.participants: dict[str, Participant] = {}
        self._crashed: dict[str, tuple[Agent, ...]] = {}
        self._kinds = {agent.kind: type(agent) for group in self._groups for agent in group}
        self._hosts: dict[str, Participant] = {}
        self._task_progress: object = None
        self._agents: dict[str, Agent] = {}
        self._registry = MessageRegistry.of_agents(
            [*self._on_demand, *(agent for group in self._groups for agent in group)], self._messages
        )

    @classmethod
    def at(
        cls,
        moment: Moment | str | PathLike[str],
        *agents: Agent | type[Agent] | Sequence[Agent | type[Agent]],
        stand_ins: Mapping[Any, object] | None = None,
        hosts: Iterable[type[Agent]] | Mapping[type[Agent], Callable[[str], Agent]] = (),
        sinks: Iterable[Sink | str] = (),
        **settings: Any,  # noqa: ANN401 - those of `Cluster`
    ) -> Self:
        """Create a cluster that resumes from a recorded epoch, at its wall time. No step function is called.

        Args:
            moment: A `Moment`, or its source.
            agents: As for `Cluster`. A class stands for all agents of its kind in the epoch.
            stand_ins: A step's name or function -> a function that takes its arguments, or its result. A step that has
                neither this nor a recorded result is named in a `ConfigError` of `idle`, or of the cluster's end.
            hosts: As for `Cluster`.
            sinks: Or their names. A `MemorySink` takes the place of each other kind: see the attribute `sinks`.
            settings: Other arguments of `Cluster`, except `store`. The `sources` read no further records.
        """
        moment = moment if isinstance(moment, Moment) else Moment(moment)
        groups, hosted = moment.placed(agents, hosted_classes(hosts) | idle_readers(settings.pop("sources", ())))
        moment.require_compatible(groups, hosted)
        given = {sink if isinstance(sink, str) else sink.name: sink for sink in (*moment.sinks, *sinks)}
        harmless = [sink if isinstance(sink, MemorySink) else MemorySink(name) for name, sink in given.items()]
        cluster = cls(*groups, hosts=hosted, sinks=harmless, store=None, **{"now": moment.time, **settings})
        keys = ClusterKeys.from_secret(SECRET)
        identity = moment.identity or mint_identity()
        fork = moment.fork(cluster.store, cluster._name, keys, identity)
        cluster.coordinator = coordinator_in_memory(
            cluster._name, cluster.store, keys, cluster.clock, identity, fork, history=cluster._history
        )
        cluster._stand_ins = StandIns(stand_ins or {}, moment)
        cluster._hooks = [*cluster._hooks, cast("Hook", cluster._stand_ins)]
        return cluster

    @property
    def sinks(self) -> dict[str, Any]:
        """The sinks, by name."""
        return {sink.name: sink for sink in self._sinks}

    async def __aenter__(self) -> Self:
        """Start the participants. On return all are members, and each agent's `on_start` has run."""
        for number, group in enumerate(self._groups, 1):
            self._add(self._make(f"p{number}", group), group)
        started: list[Participant] = []
        try:
            for participant in self.participants.values():
                await participant.__aenter__()
                started.append(participant)
            await self.coordinator.wait_members(*self.participants)
            if self._on_demand:
                await self._while_time_passes(self.coordinator.wait_balanced())
            self._has_started = True
            await self.idle()
        except BaseException:
            for participant in started:
                await participant.__aexit__(None, None, None)
            await self.coordinator.close()
            raise
        return self

    def _make(self, name: str, group: Sequence[Agent]) -> Participant:
        participant = Participant(
            *group,
            id=name,
            cluster=self._name,
            transport="memory",
            store=self.store,
            local=self._local,
            durability=self._durability,
            secret=SECRET,
            messages=self._messages,
            takes=self._kinds,
            hosts=self._hosted,
            idle_after=self._idle_after,
            max_steps=self._max_steps,
            new_kinds=list(self._kinds),
            sinks=self._sinks,
            sources=self._sources,
            hooks=self._hooks,
            rules=self._rules,
            allow_cloudpickle=True,
            effects=self.effects,
            control=LocalControl(self.coordinator),
            wire=MemoryTransport(name, self.hub),
            clock=self.clock,
        )
        # An epoch's view decodes types that are only sent, too.
        participant._program.registry.sent = self._registry.sent  # noqa: SLF001 - internal API
        participant._program.client = lambda: self.client  # noqa: SLF001 - internal API
        if self._raise_errors:
            participant._program.on_error = self._record_error  # noqa: SLF001 - internal API
        return participant

    def _record_error(self, agent: str, error: BaseException) -> None:
        if self._handler_error is not None or (isinstance(error, NoHost) and not self._has_started):
            return  # participants start one after another, so a target may still be missing
        if not isinstance(error, Exception):
            # Raising a `CancelledError` would look like a cancellation of the test itself.
            cause = error
            error = RuntimeError(f"the handler raised {cause!r}")
            error.__cause__ = cause
        with suppress(AttributeError):  # a frozen exception takes no note
            error.add_note(f"raised in a turn of {agent}")
        self._handler_error = error

    def _raise_handler_error(self) -> None:
        error = self._handler_error
        self._handler_error = None
        if error is not None:
            raise error

    def _add(self, participant: Participant, group: Sequence[Agent]) -> None:
        self.participants[participant.id] = participant
        for agent in group:
            self._hosts[agent.id] = participant
            self._agents[agent.id] = agent

    async def _start(self, name: str, group: Sequence[Agent]) -> None:
        # Register it only once it has started, because concurrent test tasks iterate over the participants.
        self._add(await self._make(name, group).__aenter__(), group)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Stop all participants.

        Raises:
            SnapshotError: One of them had ended before, with this error.
        """
        failed: BaseException | None = None
        for participant in self.participants.values():
            try:
                await participant.__aexit__(kind, error, trace)
            except Exception as problem:  # noqa: BLE001 - the others must end, too; raised below
                failed = failed or problem
        await self.coordinator.close()
        if failed is not None and error is None:
            raise failed
        if error is None:
            self._raise_handler_error()
        if self._stand_ins is not None and not isinstance(error, ConfigError):
            self._stand_ins.raise_if_incomplete()

    def __getitem__(self, agent: str) -> Agent:
        """An agent. Look at its state between turns. Of a sleeping one you get a copy."""
        if agent in self._agents:
            return self._agents[agent]
        driver = _driver(self.participant_of(agent))
        host = driver.roster.get(agent)
        if agent in driver.sleepers.asleep:
            host = driver.waker.copy_of(driver.sleepers.record(agent))
        elif host is not None and host.stored_snapshot is not None:
            host = driver.waker.copy_of(host.stored_snapshot)
        if host is None:
            raise UnknownAgent(f"{agent!a} does not exist: no message has reached it, or it was forgotten")
        return host.agent

    def participant_of(self, agent: str) -> Participant:
        """The participant that hosts an agent."""
        by_shard = (
            member
            for member in self.participants.values()
            if self._on_demand and agent in _driver(member).machine.router.shards
        )
        host = self._hosts.get(agent) or next(by_shard, None)
        if host is None:
            why = (
                ": its host has crashed"
                if self._crashed and any(agent.startswith(f"{cls.kind}/") for cls in self._hosted)
                else ""
            )
            raise UnknownAgent(f"this cluster has no agent {agent!a}{why}")
        return host

    async def send(
        self,
        agent: str,
        message: object,
        *,
        token: str = "",
        when_busy: WhenBusy = "wait",
        headers: Mapping[str, str] | None = None,
        labels: Mapping[str, str] | None = None,
    ) -> None:
        """Send a message from outside to an agent, as `Participant.ingest`. `idle` waits until it is handled."""
        await self.participant_of(agent).ingest(
            agent, message, token=token, when_busy=when_busy, headers=headers, labels=labels
        )

    async def cancel(self, agent: str, token: str | None = None) -> bool:
        """Cancel a turn or a message, as `Participant.cancel`. `idle` waits until the turn has ended."""
        return await self.participant_of(agent).cancel(agent, token)

    async def call(
        self,
        agent: str,
        message: object,
        *,
        answer: object = None,
        token: str = "",
        timeout: float | None = 60,
        when_busy: WhenBusy = "wait",
        headers: Mapping[str, str] | None = None,
        labels: Mapping[str, str] | None = None,
    ) -> Any:  # noqa: ANN401 - the handler's own type
        """Call an agent, as `Participant.call`. With durability ``epoch``, an epoch is taken for the reply.

        The cluster's clock moves on while the call waits, so retries and timeouts happen. `timeout` is on that clock.
        """
        call = self.participant_of(agent).call(
            agent,
            message,
            answer=answer,
            token=token,
            timeout=None,
            when_busy=when_busy,
            headers=headers,
            labels=labels,
        )
        return await self._answered(agent, timeout, call)

    def stream(self, agent: str, message: object, *, timeout: float | None = 60, **settings: Any) -> Stream:  # noqa: ANN401 - as there
        """Call an agent and listen, as `Participant.stream`. The cluster's clock moves on as in `call`."""
        stream = self.participant_of(agent).stream(agent, message, **settings)
        return stream.around(lambda start: self._answered(agent, timeout, start()))

    async def _answered[T](self, agent: str, timeout: float | None, call: Awaitable[T]) -> T:
        """Await a call, advancing the clock. Skips to the next timer when only time can make progress."""
        began = self.clock.now()
        end = None if timeout is None or timeout == math.inf else began + round(timeout * NS_PER_SECOND)
        quiet = 0
        patient_until = monotonic_ns() + _PATIENCE_NS

        def poll(polled_at: int) -> None:
            nonlocal quiet
            self._raise_handler_error()
            if end is not None and self.clock.now() >= end:
                failing = (retry for participant in self.participants.values() for retry in participant.retrying)
                why = "".join(f"; {retry.agent} has failed with {retry.reason}" for retry in failing)
                raise CallTimeout(f"{agent} has not answered within {timeout:g} s{why}")
            may_skip = monotonic_ns() > patient_until
            if self.clock.now() > polled_at and not may_skip:
                return  # another wait has made this poll's step
            # While handlers await something real, the clock must not run ahead of them.
            busy = any(participant.busy for participant in self.participants.values())
            to = polled_at + (round(POLL_SECONDS * NS_PER_SECOND) if busy else _STEP_NS)
            quiet = quiet + 1 if may_skip and not busy and self._only_time_helps(agent) else 0
            if quiet >= _QUIET_ROUNDS:
                quiet = 0
                to = max(to, min((at for at in (self.clock.next_at, end) if at is not None), default=0))
            self.clock.move_to(to)

        outcome = await self._waits().wait(call, poll)
        try:
            return outcome.result()
        finally:
            self._raise_handler_error()

    def _waits(self) -> Waits:
        """Those of the caller's event loop. A web server under test may call from a loop of its own."""
        loop = asyncio.get_running_loop()
        if loop not in self._waits_by_loop:
            self._waits_by_loop[loop] = Waits(self.clock)
        return self._waits_by_loop[loop]

    def _only_time_helps(self, agent: str) -> bool:
        """Whether nothing travels, and an agent waits in a call, a sleep, a question with a limit, or for a retry."""
        everybody = self.participants.values()
        if self.hub.carrying or any(member.outgoing_bytes or _writes_turns(member) for member in everybody):
            return False
        for member in everybody:
            if (suspended := _driver(member).sleeping.of(agent)) is not None:
                return suspended.until is not None
        host = next(filter(None, (_driver(member).roster.get(agent) for member in everybody)), None)
        if host is None or (host.questions and all(question.deadline is None for question in host.questions.values())):
            return False
        waits_for_replay = host.undone_effects is not None and bool(host.mailbox)
        return host.turn is not None or host.next_retry() is not None or waits_for_replay

    async def idle(self) -> None:
        """Wait until no turn runs or can begin, and no message travels.

        Timers and failed messages may still wait for their time, which comes with `advance`. Failed messages are named
        in the log.

        Raises:
            LimitExceeded: Messages never stop: agents send them in a cycle, or the network drops everything.
        """
        await self._idle()
        if self._stand_ins is not None:
            self._stand_ins.raise_if_incomplete()
        for retry in (retry for participant in self.participants.values() for retry in participant.retrying):
            wait = (retry.at - self.clock.now()) / NS_PER_SECOND
            log.warning(
                "idle, but for %s: its turn over %s only waits for its retry, which comes with advance(%.3g): %s",
                retry.agent,
                retry.message.type,
                wait,
                retry.reason,
            )

    async def _idle(self) -> None:
        for member in self.participants.values():
            # Agents leave memory only after an epoch, and a test takes none unless it asks for one.
            if (driver := member._driver) is not None:  # noqa: SLF001 - None if it has ended
                driver.scheduler.admission.flows.throttle.expect_no_eviction()
        for _ in range(_TRAVEL_STEPS_MAX):
            await self._settle()
            self._raise_handler_error()
            if not any(participant.outgoing_bytes for participant in self.participants.values()):
                if await self._end_task_waits():
                    continue
                # A crash loses all turns whose log has not begun, and the speed of the disk must not decide that.
                for turn_log in filter(None, [_driver(member).turn_log for member in self.participants.values()]):
                    await turn_log.wait_begun()
                return
            if any(map(_writes_turns, self.participants.values())):
                await asyncio.sleep(POLL_SECONDS)  # the speed of the disk must not decide which timers fire
                continue
            # Acknowledgements wait a few milliseconds for a frame that can carry them. A longer step would let frames
            # be sent again.
            at = self.clock.next_at
            most = self.clock.now() + _STEP_NS
            self.clock.move_to(most if at is None else min(at, most))
        raise LimitExceeded("the cluster never became idle: do agents send messages in an endless cycle?")

    def task(self, token: str) -> TaskHandle:
        """As `Participant.task`. The cluster's clock moves on during ``wait``, whose timeout is on that clock.

        Without a timeout, it gives up after an hour.
        """
        return TaskHandle(token, self._ask_about_task, wait=self._wait_for_task)

    async def _ask_about_task(self, token: str, action: TaskAction, seconds: float | None) -> TaskStatus:
        if not self.participants:
            raise Refused("not-running", "all participants have crashed; call restore() or resume() first")
        requests = _driver(next(iter(self.participants.values()))).local_tasks().requests
        return await self._while_time_passes(requests.send(token, action, seconds))

    async def _wait_for_task(self, token: str, seconds: float | None) -> TaskStatus:
        seconds = _TASK_SECONDS if seconds is None else seconds
        began = self.clock.now()
        while not (status := await self._ask_about_task(token, "status", None)).finished:
            passed = (self.clock.now() - began) / NS_PER_SECOND
            if passed >= seconds:
                raise unfinished(token, seconds, status)
            # While handlers await something real, the clock must not run ahead of them.
            if any(participant.busy for participant in self.participants.values()):
                await asyncio.sleep(_TASK_POLL_SECONDS)
            else:
                await self.advance(min(max(passed, 0.1), seconds - passed))
        self._raise_handler_error()
        return status

    async def _end_task_waits(self) -> bool:
        """Wake the turns that wait for a finished task, and return whether anything may have changed.

        The coordinator polls in real time, which must not decide what a test sees.
        """
        drivers = [_driver(participant) for participant in self.participants.values()]
        waiting = [driver for driver in drivers if driver.scheduler.calls.task_waits]
        progress = [
            (driver.scheduler.executor.turns, driver.scheduler.queue.mailbox_bytes, *driver.scheduler.calls.task_waits)
            for driver in drivers
        ]
        if not waiting or self._crashed or progress == self._task_progress:
            return False
        self._task_progress = progress
        for driver in waiting:
            await self._while_time_passes(driver.local_tasks().waits.check_now())
        return True

    async def wait_quiet(self, *, timers: bool = False, timeout: float = 60) -> int:
        """As `Client.wait_quiet`. The cluster's clock moves on meanwhile, and `timeout` is on that clock."""
        passed = 0.0
        while True:
            await self._idle()
            number = (await self.epoch(QUIET_WANTED)).number
            if not (work := work_in(self.store, read_outline(self.store, number), timers=timers).left):
                await self._idle()  # this epoch may have released outputs
                return number
            if passed >= timeout:
                raise TimeoutError(f"the agents still have pending work after {timeout} s: {'; '.join(work)}")
            step = min(max(passed, 0.1), timeout - passed)
            await self.advance(step)
            passed += step

    async def advance(self, seconds: float | str | timedelta) -> None:
        """Move the clock on: by seconds, a `timedelta`, or a string such as ``"2h"``.

        Timers that become due on the way fire at their own time.
        """
        end = self.clock.now() + (
            round(seconds * NS_PER_SECOND) if isinstance(seconds, int | float) else duration_ns("advance", seconds)
        )
        while True:
            await self._idle()
            for participant in self.participants.values():
                _driver(participant).sleepers.watch_if_changed()
            if any(_driver(participant).machine.open_epochs for participant in self.participants.values()):
                # Threads write an epoch. If the clock outruns them, it times out, and idle agents ask for another.
                await asyncio.sleep(POLL_SECONDS)
                await self._idle()
            at = self.clock.next_at
            if at is None or at > end:
                break
            self.clock.move_to(at)
        self.clock.move_to(end)
        await self._idle()

    async def epoch(self, reason: str = "test") -> EpochView:
        """Take an epoch now, while agents work, and wait until it has committed.

        Raises:
            Refused: The epoch was aborted; the sentence says why.
        """
        for participant in list(self.participants.values()):
            driver = participant._driver  # noqa: SLF001 - None if it has ended
            if driver is not None and driver.roster.save_outside_edits is not None:
                for failure in (await driver.roster.save_outside_edits(None)).values():
                    warnings.warn(failure, RuntimeWarning, stacklevel=2)
        return await self.committed(self.coordinator.start_epoch(reason))

    async def committed(self, number: int) -> EpochView:
        """Wait until a started epoch has committed.

        Raises:
            Refused: It was aborted; the sentence says why.
        """
        manifest = await self._while_time_passes(self.coordinator.wait_epoch(number))
        if self._rules:
            await self.coordinator.wait_verdicts(number)
        return EpochView(self.store, manifest, self._registry, pickles=allow_own_pickle())

    @property
    def verdicts(self) -> dict[str, Verdict]:
        """The newest verdict of each rule, by name."""
        found = self.coordinator.verdicts().items()
        return {name: Verdict(name, epoch, state, says) for name, (state, epoch, says) in found}

    async def release_outputs(self, rule: str) -> None:
        """Release the outputs that a rule withholds, as ``cleancut rules release`` does."""
        self.coordinator.overrule(rule)
        await self.idle()

    async def _while_time_passes[T](self, work: Awaitable[T]) -> T:
        outcome = await self._waits().wait(work, lambda polled_at: self.clock.move_to(polled_at + _STEP_NS))
        return outcome.result()

    async def crash(self, participant: str) -> None:
        """Kill a participant as ``kill -9`` does, losing unsaved work. `restore` or `resume` restarts it.

        Args:
            participant: ``p1``, ``p2``, ...
        """
        crashed = self.participants.pop(participant)
        await crashed.__aexit__(None, None, None)
        self.coordinator.lose(participant)
        self._crashed[participant] = tuple(type(agent)(agent.id.partition("/")[2]) for agent in _named(crashed))

    async def resume(self) -> None:
        """Start crashed participants again, each from its own log. For clusters with durability ``turn``.

        Their agents are recreated by calling each class with only the agent's name.

        Raises:
            Refused: A log cannot be used; only `restore` helps.
        """
        back = sorted(self._crashed)
        for name in back:
            await self._start(name, self._crashed.pop(name))
        await self.coordinator.wait_registered(*self.participants)
        if self.coordinator.lost:
            raise Refused("not-resumed", f"{', '.join(self.coordinator.lost)} cannot resume from a log; call restore()")
        for name in back:
            await self.participants[name].wait_member()
        await self.coordinator.wait_members(*self.participants)
        self._renew_deadlines(back)

    def _renew_deadlines(self, restarted: Iterable[str]) -> None:
        """Have sleeping workflows read their deadlines again. A rollback misses the virtual time since their epoch."""
        kinds = {cls.kind for cls in self._hosted if cls.__cleancut_fallback__}
        for name in restarted if kinds else ():
            driver = _driver(self.participants[name])
            for agent, turn in list(driver.sleeping.all()):
                has_deadline = turn.until is not None and agent.partition("/")[0] in kinds
                if has_deadline and (host := driver.roster.get(agent) or driver.sleepers.wake(agent)):
                    driver.scheduler.suspender.resume(host)

    async def restore(
        self,
        epoch: EpochView | None = None,
        *,
        placement: Mapping[str, Sequence[str]] | None = None,
        elapsed: float = 0.0,
        renames: Mapping[str, str] | None = None,
    ) -> None:
        """Roll the cluster back to an epoch, restarting crashed participants. Returns when all agents are running.

        Agents of crashed participants are recreated by calling each class with only the agent's name.

        Args:
            epoch: A committed epoch; None: the start of the cluster, with fresh agents.
            placement: Participant -> ids of the agents that it hosts from now on, for agents that move.
            elapsed: Seconds that have passed since the epoch. They count for its timers.
            renames: Agent of the epoch -> its new name. `placement` has the new names.

        Raises:
            Refused: A participant cannot take its part; the sentence says which and why.
        """
        for name in sorted(self._crashed):
            await self._start(name, self._crashed.pop(name))
        await self.coordinator.wait_registered(*self.participants)
        placed = None if placement is None else {name: tuple(agents) for name, agents in placement.items()}
        await self.coordinator.roll_back(
            0 if epoch is None else epoch.number,
            placement=placed,
            elapsed_ns=round(elapsed * NS_PER_SECOND),
            renames=tuple(sorted((renames or {}).items())),
        )
        await self.coordinator.wait_members(*self.participants)
        self._renew_deadlines(self.participants)
        for participant in self.participants.values():
            for agent in _named(participant):
                self._hosts[agent.id] = participant
                self._agents[agent.id] = agent

    def questions(self) -> tuple[Question, ...]:
        """Questions of agents that nobody has answered yet."""
        return tuple(question for participant in self.participants.values() for question in participant.questions())

    async def answer(self, token: str, value: object) -> AnswerResult:
        """Answer a question, as `Participant.answer`."""
        everybody = [*self.participants.values()]
        asking = [member for member in everybody if any(asked.token == token for asked in member.questions())]
        return await (asking or everybody)[0].answer(token, value)

    async def settle(self, token: str, settlement: Settlement, *, attempt: str = "") -> None:
        """Record the outcome of a step, as `Participant.settle`."""
        everybody = [*self.participants.values()]
        parked = [member for member in everybody if any(turn.token == token for turn in member.parked)]
        await (parked or everybody)[0].settle(token, settlement, attempt=attempt)

    def events(self, agent: str) -> AsyncIterator[ParticipantEvent]:
        """Events of the participant that hosts an agent, as `Participant.events`."""
        return self.participant_of(agent).events()

    @property
    def dead_letters(self) -> tuple[DeadLettered, ...]:
        """Dead letters of all participants."""
        return tuple(letter for participant in self.participants.values() for letter in participant.dead_letters)

    async def retry_dead_letters(self, ids: Iterable[str] | None = None, *, agent: str = "") -> int:
        """As `Participant.retry_dead_letters`, on all participants and without an epoch. Returns the count."""
        return await self._decide(Participant.retry_dead_letters, ids, agent)

    async def drop_dead_letters(
        self, ids: Iterable[str] | None = None, *, agent: str = "", standing: Mapping[str, Sequence[str]] | None = None
    ) -> int:
        """As `Participant.drop_dead_letters`, on all participants and without an epoch. Returns the count."""
        return await self._decide(partial(Participant.drop_dead_letters, standing=standing), ids, agent)

    @property
    def _decision_seconds(self) -> float:
        """Timeout for a decision to become durable. It waits for the turn log, but never for an epoch."""
        return 60 if self._durability == "turn" else 0

    async def _decide(self, how: Callable[..., Awaitable[Decided]], ids: Iterable[str] | None, agent: str) -> int:
        ids = ids if ids is None or isinstance(ids, str) else tuple(ids)
        asked = [self.participant_of(agent)] if agent else self.participants.values()
        return sum([(await how(member, ids, agent=agent, timeout=self._decision_seconds)).count for member in asked])

    @property
    def stopped(self) -> dict[str, str]:
        """Agents that have stopped, each with the reason."""
        return {agent: reason for member in self.participants.values() for agent, reason in member.stopped.items()}

    async def resume_agent(self, agent: str) -> None:
        """Start a stopped agent again, as `Participant.resume_agent`, without an epoch."""
        await self.participant_of(agent).resume_agent(agent, timeout=self._decision_seconds)

    def statistics(self) -> dict[str, int]:
        """Sums over all participants; for names that end in ``_max``, the largest."""
        totals: dict[str, int] = {}
        for participant in self.participants.values():
            for name, value in participant.statistics().items():
                known = totals.get(name, 0)
                totals[name] = max(known, value) if name.endswith("_max") else known + value
        return totals

    async def _settle(self) -> None:
        """Run the event loop until the cluster has been idle for several consecutive iterations."""
        quiet = rounds = 0
        slow_at = monotonic_ns() + _SLOW_NS
        needed = _QUIET_ROUNDS_WITH_SOURCES if self._sources else _QUIET_ROUNDS
        while quiet < needed:
            rounds += 1
            # A handler may await something real. A short sleep now and then keeps this wait from using a whole
            # processor.
            await asyncio.sleep(0 if rounds % 64 else POLL_SECONDS)
            busy = self.hub.carrying or any(participant.busy for participant in self.participants.values())
            quiet = 0 if busy else quiet + 1
            if busy and monotonic_ns() > slow_at:
                slow_at = monotonic_ns() + _SLOW_NS
                agents = [
                    agent
                    for member in self.participants.values()
                    for agent in _driver(member).scheduler.working_agents()
                ]
                log.warning(
                    "the cluster still waits for %s; its clock does not advance meanwhile",
                    ", ".join(sorted(agents)[:10]) or "an endless stream of messages or outputs",
                )
