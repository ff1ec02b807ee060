"""One chaos run: start the demo's cluster, inject failures, let it recover, and check the results.

The demo's cashier agent charges orders at an external bank, whose ledger reveals lost or duplicate charges. A *twin*
is a second process started under the name of a frozen participant.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import TYPE_CHECKING, Any

import msgspec

from protocol.errors import SnapshotError
from simulations.processes.chaos import hosts
from simulations.processes.chaos.faults import faults
from simulations.processes.chaos.network import ROUTER
from simulations.processes.chaos.outcome import Outcome
from simulations.processes.chaos.status import POLL_SECONDS, has_recovered, status_of
from simulations.processes.chaos.supervisor import Slot, Supervisor
from simulations.processes.demo import agents, bank, charges
from simulations.processes.demo.broker import start_broker
from simulations.processes.demo.cluster import ClusterFailed, LocalCluster
from simulations.processes.demo.recovery import recovery_of

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from simulations.processes.chaos.faults import Fault
    from simulations.processes.chaos.network import Network
    from simulations.processes.demo.charges import BankProcess
    from simulations.processes.demo.process import Spec

POLICY = {
    **bank.POLICY,
    "interval_ms": 700,
    "tolerable_failures": 1_000_000,
    "max_rollbacks": 0,
    "rollback_window_ms": 2_000,
    "silence_timeout_ms": 3_000,  # so that a freeze of a few seconds leads to a failover
}
"""The cluster's policy, without a limit on consecutive recoveries or growing backoff, which chaos would exceed."""
CALM_SECONDS = 90.0
"""Timeout for recovery after the last failure; generous, to allow for a busy machine."""
LAST_TRIES = 3
CHARGE_SECONDS = 2.0
REST_SECONDS = 15.0


async def run(
    folder: Path,
    *,
    seed: int,
    seconds: float,
    participants: int,
    say: Callable[[str], None],
    transport: str = "websocket",
    store: str | None = None,
    durability: str = "epoch",
    network: Network | None = None,
) -> Outcome:
    """Execute a chaos run. No process outlives the call.

    Args:
        folder: An empty folder.
        seed: Seed of the failures.
        seconds: Duration of the fault phase.
        participants: Number of participants.
        say: Called with progress messages.
        transport: ``websocket``, or ``mqtt`` with its own broker.
        store: The epoch store; None uses the folder.
        durability: The cluster's durability.
        network: A network with the hosts of `host_names`. If given, network faults replace process faults.
    """
    outcome = Outcome(seed=seed, participants=participants, coordinators=3, transport=transport)
    cluster = LocalCluster(folder, coordinator_count=3, store_url=store, hosts=network)
    await asyncio.to_thread(cluster.prepare, {"kind": "manual", "pause_ms": 0, "durability": durability})
    bank_process = await charges.start_bank(folder, "127.0.0.1" if network is None else ROUTER)
    cards = hosts.CardService()
    supervisor: Supervisor | None = None
    broker = None
    setting = transport
    try:
        if transport == "mqtt":
            (folder / "broker").mkdir()
            broker, setting = await start_broker(folder / "broker")
        await cluster.start_coordinators()
        specs = bank.make_specs(
            cluster, bank_process.url, participants=participants, transport=setting, durability=durability
        )
        if network is not None:
            await cards.start()
            specs = [_on_a_host(spec, number, cards.url) for number, spec in enumerate(specs)]
        outcome.agents = sum(len(spec.agents) for spec in specs)
        outcome.total_expected = 2 * participants * agents.START_CENTS
        supervisor = Supervisor(cluster, specs, say)
        supervisor.begin()
        await _all_ready(supervisor)
        await cluster.call("PUT", "/v1/policy", POLICY if network is None else POLICY | hosts.POLICY)
        say(f"{participants} participants and 3 coordinators work; {seconds:.0f} s of failures by seed {seed}")
        if network is None:
            await _Nemesis(cluster, supervisor, bank_process, say, outcome).work(seed, seconds)
        else:
            await hosts.NetworkNemesis(cluster, network, bank_process, cards, say, outcome).work(seed, seconds)
        await _recover_and_snapshot(cluster, supervisor, say, outcome)
        await bank.verify(cluster, bank_process, outcome)
    except (ClusterFailed, SnapshotError) as error:
        outcome.problems.append(f"{type(error).__name__}: {error}")
        if supervisor is not None:
            await _save_statistics(cluster, supervisor, folder)
    finally:
        if supervisor is not None:
            await supervisor.stop()
            outcome.problems += supervisor.findings
            outcome.ended_by_themselves = supervisor.fenced
        await cluster.stop()
        await bank_process.child.stop()
        await cards.stop()
        if broker is not None:
            await broker.stop()
    # The agents kept working after the last cut was checked, so audit the final ledger for duplicates too.
    last, problems = charges.audit_orders(bank_process.charges(), {})
    outcome.charges, outcome.charges_cents, outcome.charges_duplicated = last.charges, last.cents, len(last.duplicated)
    outcome.problems += [problem for problem in problems if problem not in outcome.problems]
    outcome.consistent = outcome.epochs_committed > 0 and not outcome.problems
    return outcome


def host_names(participants: int) -> list[str]:
    """The hosts of a run: one for each coordinator and participant, with its name."""
    return ["c1", "c2", "c3", *(f"bank-{number + 1}" for number in range(participants))]


def _on_a_host(spec: Spec, number: int, cards: str) -> Spec:
    """Adapt a spec to a separate host: it has its own disk, takes over agents, and must detect its own address."""
    listen = "0.0.0.0:7600" if number % 2 else ""
    return msgspec.structs.replace(spec, local=f"{spec.local}-{spec.id}", takes=True, listen=listen, cards=cards)


async def _save_statistics(cluster: LocalCluster, supervisor: Supervisor, folder: Path) -> None:
    """Write every participant's statistics to ``statistics.json``, for debugging a failed run."""
    statistics: dict[str, Any] = {}
    for slot in supervisor.participants:
        try:
            statistics[slot.name] = await _ask(cluster, slot, "statistics")
        except (ClusterFailed, TimeoutError, ValueError) as error:
            statistics[slot.name] = str(error)
    (folder / "statistics.json").write_bytes(msgspec.json.format(msgspec.json.encode(statistics)))


async def _all_ready(supervisor: Supervisor) -> None:
    if late := await supervisor.wait_ready(CALM_SECONDS):
        raise ClusterFailed(f"{', '.join(late)} did not become members")


class _Nemesis:
    """Injects the process failures."""

    def __init__(
        self,
        cluster: LocalCluster,
        supervisor: Supervisor,
        bank_process: BankProcess,
        say: Callable[[str], None],
        outcome: Outcome,
    ) -> None:
        self._cluster = cluster
        self._supervisor = supervisor
        self._outside = bank_process
        self._say = say
        self._outcome = outcome
        self._begun = asyncio.get_running_loop().time()

    async def work(self, seed: int, seconds: float) -> None:
        loop = asyncio.get_running_loop()
        counts: Counter[str] = Counter()
        for fault in faults(seed, len(self._supervisor.participants)):
            await asyncio.sleep(min(fault.pause, max(self._begun + seconds - loop.time(), 0.0)))
            if loop.time() >= self._begun + seconds:
                break
            if fault.rested:
                await self._rest(min(loop.time() + REST_SECONDS, self._begun + seconds))
            await self._inject(fault)
            counts[fault.kind] += 1
        self._outcome.faults = dict(sorted(counts.items()))
        self._outcome.seconds = round(loop.time() - self._begun, 1)

    async def _rest(self, until: float) -> None:
        """Wait, for a limited time, until all participants work and an epoch of this incarnation is committed."""
        loop = asyncio.get_running_loop()
        while loop.time() < until:
            if has_recovered(await status_of(self._cluster), len(self._supervisor.participants)):
                return
            await asyncio.sleep(POLL_SECONDS)

    async def _inject(self, fault: Fault) -> None:
        victims = [self._supervisor.participants[index] for index in fault.participants]
        leader = await self._leader() if fault.kind not in {"kill-participant", "freeze-participant", "twin"} else None
        if fault.in_charge and fault.kind in {"kill-participant", "kill-both"}:
            victims = [await self._cashier_in_a_charge(victims[0])]
        names = ", ".join(slot.name for slot in victims)
        match fault.kind:
            case "kill-participant" | "kill-participants":
                self._log(f"SIGKILL to {names}")
                self._kill_participants(victims)
            case "kill-leader" | "kill-follower":
                chosen = leader if fault.kind == "kill-leader" else self._follower(leader)
                role = fault.kind.removeprefix("kill-")
                self._log(f"SIGKILL to {chosen.name if chosen else 'no'} {role}")
                self._kill_leader(chosen)
            case "kill-both":
                self._log(f"SIGKILL to {names} and {leader.name if leader else 'no leader'}")
                self._kill_participants(victims)
                self._kill_leader(leader)
            case "freeze-participant":
                self._log(f"SIGSTOP to {names} for {fault.seconds:.1f} s")
                self._supervisor.freeze(victims[0], fault.seconds)
            case "freeze-leader" | "freeze-both":
                self._log(f"SIGSTOP to {leader.name if leader else 'no leader'} for {fault.seconds:.1f} s")
                if leader is not None:
                    self._supervisor.freeze(leader, fault.seconds)
                if fault.kind == "freeze-both":
                    self._log(f"SIGSTOP to {names} for {fault.seconds:.1f} s")
                    self._supervisor.freeze(victims[0], fault.seconds)
            case "twin":
                self._log(f"SIGSTOP to {names} for {fault.seconds:.1f} s, and a successor at once")
                self._supervisor.twin(victims[0], fault.seconds)

    def _kill_participants(self, victims: list[Slot]) -> None:
        for slot in victims:
            self._supervisor.kill(slot)
            self._outcome.participant_kills += 1

    def _kill_leader(self, slot: Slot | None) -> None:
        if slot is not None:
            self._supervisor.kill(slot)
            self._outcome.leader_kills += 1

    async def _cashier_in_a_charge(self, otherwise: Slot) -> Slot:
        """Wait for a charge and return the cashier's participant; another one if nothing is charged now."""
        try:
            await asyncio.wait_for(self._outside.wait_charge(), CHARGE_SECONDS)
        except TimeoutError, ClusterFailed:
            return otherwise
        return self._supervisor.participants[1 % len(self._supervisor.participants)]

    def _follower(self, leader: Slot | None) -> Slot:
        return next(slot for slot in self._supervisor.coordinators if slot is not leader)

    async def _leader(self) -> Slot | None:
        name = (await status_of(self._cluster)).get("leader")
        return next((slot for slot in self._supervisor.coordinators if slot.name == name), None)

    def _log(self, line: str) -> None:
        at = asyncio.get_running_loop().time() - self._begun
        self._say(f"{at:7.2f}  {line}")


async def _recover_and_snapshot(
    cluster: LocalCluster, supervisor: Supervisor, say: Callable[[str], None], outcome: Outcome
) -> None:
    """Wait for recovery and take a final epoch. Retry, since a twin may still exit and cause another rollback."""
    for attempts_left in reversed(range(LAST_TRIES)):
        await _wait_for_recovery(cluster, supervisor, say, outcome)
        try:
            await bank.last_epoch(cluster)
        except ClusterFailed as error:
            if not attempts_left:
                raise
            say(f"retrying: {error}")
            await cluster.call("PUT", "/v1/policy", POLICY)
        else:
            return


async def _wait_for_recovery(
    cluster: LocalCluster, supervisor: Supervisor, say: Callable[[str], None], outcome: Outcome
) -> None:
    """Wait until all participants work again, in one incarnation."""
    loop = asyncio.get_running_loop()
    begun = loop.time()
    await supervisor.calm()
    recovery: dict[str, Any] = {}
    while loop.time() - begun < CALM_SECONDS:
        late = await supervisor.wait_ready(POLL_SECONDS)
        recovery = await recovery_of(cluster) or recovery
        if not late and recovery.get("state") == "running" and await _all_work(cluster, supervisor, recovery):
            outcome.incarnation = int(recovery["incarnation"])
            outcome.calm_seconds = round(loop.time() - begun, 1)
            say(f"all in incarnation {outcome.incarnation}, {outcome.calm_seconds:.1f} s after the last failure")
            return
        await asyncio.sleep(POLL_SECONDS)
    last = {slot.name: slot.ready.is_set() for slot in supervisor.participants}
    raise ClusterFailed(
        f"the cluster had not recovered {CALM_SECONDS:.0f} s after the last failure: "
        f"{last}, {msgspec.json.encode(recovery).decode()}"
    )


async def _all_work(cluster: LocalCluster, supervisor: Supervisor, recovery: dict[str, Any]) -> bool:
    """Whether every participant with agents has new turns in this incarnation, and an epoch of it is committed."""
    base = (recovery["last"] or {}).get("epoch") or 0
    try:
        if (await cluster.call("GET", "/v1/status?fresh=1"))["epochs"]["newest_committed"] <= base:
            return False
        answers = [await _ask(cluster, slot, "returns") for slot in supervisor.participants]
        if {answer["incarnation"] for answer in answers} != {recovery["incarnation"]}:
            return False
        listed = (await cluster.call("GET", "/v1/participants"))["participants"]
        idle = {member["id"] for member in listed if member["state"] == "member" and not member["agents"]}
        working = [slot for slot in supervisor.participants if slot.name not in idle]
        before = [await _turns(cluster, slot) for slot in working]
        await asyncio.sleep(POLL_SECONDS)
        after = [await _turns(cluster, slot) for slot in working]
    except SnapshotError:
        return False  # A participant exited again, as a twin may, and is being restarted.
    return all(late > early for early, late in zip(before, after, strict=True))


async def _turns(cluster: LocalCluster, slot: Slot) -> int:
    return int((await _ask(cluster, slot, "statistics"))["statistics"]["turns"])


async def _ask(cluster: LocalCluster, slot: Slot, command: str) -> dict[str, Any]:
    if not slot.ready.is_set():
        raise ClusterFailed(f"{slot.name} is not a member")
    return await cluster.ask(slot.name, {"do": command})
