"""``cleancut demo``: runs the bank demo or a scripted topology on a local cluster, and prints the results."""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import click

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.processes.demo.bank import Result
    from simulations.processes.demo.summary import EpochSums


@click.command()
@click.option(
    "--seconds", type=click.FloatRange(2, 3600), default=15.0, show_default=True, help="How long the agents work."
)
@click.option("--participants", type=click.IntRange(2, 32), default=4, show_default=True, help="Participant processes.")
@click.option(
    "--coordinators",
    "coordinator_count",
    type=click.Choice(["1", "3", "5"]),
    default="3",
    show_default=True,
    help="Coordinators. With one, no leader is killed.",
)
@click.option(
    "--transport",
    type=click.Choice(["websocket", "mqtt"]),
    default="websocket",
    show_default=True,
    help="Message transport; mqtt starts its own mosquitto broker.",
)
@click.option(
    "--dir",
    "folder",
    type=click.Path(file_okay=False, path_type=Path),
    default=None,
    help="A new or empty folder for data and logs, kept afterwards. Default: a temporary folder, removed at the end.",
)
@click.option(
    "--keep",
    is_flag=True,
    help="Keep taking epochs until Ctrl-C, restart processes that exit, and print commands for inspecting it.",
)
@click.option(
    "--topology", type=click.Path(dir_okay=False, path_type=Path), help="Run this .top file instead of the bank."
)
@click.option("--events", type=click.Path(dir_okay=False, path_type=Path), help="The .events script for --topology.")
@click.option(
    "--careless", is_flag=True, help="Charge orders without a step. This is a deliberate bug, so the demo should fail."
)
@click.option(
    "--durability",
    type=click.Choice(["epoch", "turn"]),
    default="epoch",
    show_default=True,
    help="After a crash, all participants roll back to an epoch, or only the crashed one resumes from its turn log.",
)
@click.option("--store", help="Epoch store, kept afterwards: a folder, s3://bucket/prefix or another store's URL.")
@click.option("--json", "as_json", is_flag=True, help="Print only a final JSON document on standard output.")
def demo(
    *,
    seconds: float,
    participants: int,
    coordinator_count: str,
    transport: str,
    folder: Path | None,
    keep: bool,
    topology: Path | None,
    events: Path | None,
    careless: bool,
    durability: str,
    store: str | None,
    as_json: bool,
) -> None:
    """Run a whole cluster on this machine, kill participants and the leader, and verify every cut and every charge.

    The cluster consists of real processes on loopback. Accounts send money to each other, and orders are charged at an
    external bank and pass through a pipeline. An epoch commits every second. The demo kills and restarts two
    participants, one of them during a charge, and the leader during an epoch. The cluster recovers automatically.
    Finally, the demo verifies every manifest offline. Every cut must hold the same total to the cent, and the bank's
    own ledger must contain each charge exactly once. A wallet, whose receipts fail after it has paid, must agree with
    the bank too.

    With --topology and --events it runs a scripted network instead, in which servers pass tokens to each other. Each
    server is a process, and every cut must hold exactly the number of tokens in the topology file.
    """
    if (topology is None) != (events is None):
        raise click.UsageError("--topology and --events must be used together")
    is_temporary = folder is None
    if folder is None:
        folder = Path(tempfile.mkdtemp(prefix="cleancut-demo-"))
    else:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        if any(folder.iterdir()):
            raise click.UsageError(f"--dir {folder} is not empty; a demo needs a new folder")
    # With --json progress goes to standard error, so that standard output has one document only.
    say: Callable[[str], None] = lambda line: click.echo(line, err=as_json)  # noqa: E731
    try:
        code = asyncio.run(
            _run_demo(
                folder.resolve(),
                seconds,
                participants,
                int(coordinator_count),
                transport,
                topology,
                events,
                say,
                as_json=as_json,
                keep=keep,
                careless=careless,
                durability=durability,
                store=store,
            )
        )
    finally:
        if is_temporary:
            shutil.rmtree(folder, ignore_errors=True)
    sys.exit(code)


async def _run_demo(
    folder: Path,
    seconds: float,
    participants: int,
    coordinator_count: int,
    transport: str,
    topology: Path | None,
    events: Path | None,
    say: Callable[[str], None],
    *,
    as_json: bool,
    keep: bool,
    careless: bool,
    durability: str,
    store: str | None,
) -> int:
    task = asyncio.current_task()
    assert task is not None
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, task.cancel)
    from simulations.processes.demo import bank, charges, scripted
    from simulations.processes.demo.broker import start_broker
    from simulations.processes.demo.cluster import LocalCluster
    from simulations.processes.demo.restarts import keep_running

    layout = scripted.read_topology(topology) if topology is not None else None
    script = scripted.read_script(events, layout) if events is not None and layout is not None else []
    cluster = LocalCluster(folder, coordinator_count=coordinator_count, store_url=store)
    broker = bank_process = None
    try:
        say(f"a cluster in {folder}")
        # A scripted run kills no process.
        policy = {**scripted.POLICY, "durability": "epoch" if layout is not None else durability}
        if keep:
            policy["max_rollbacks"] = 0  # unlimited, so the cluster recovers however long a disk stays full
        await asyncio.to_thread(cluster.prepare, policy)
        if store:
            say(f"its epochs go to {cluster.store}, as cluster {cluster.name}")
        setting = "websocket"
        if transport == "mqtt":
            (folder / "broker").mkdir()
            broker, setting = await start_broker(folder / "broker")
        await cluster.start_coordinators()
        if layout is not None:
            sums = await scripted.run(cluster, layout, script, transport=setting, say=say)
            code = _report_scripted(sums, say, as_json=as_json)
        else:
            result = bank.Result()
            bank_process = await charges.start_bank(folder)
            await bank.run(
                cluster,
                bank_process,
                participants=participants,
                transport=setting,
                seconds=seconds,
                say=say,
                result=result,
                careless=careless,
                durability=durability,
            )
            await bank.verify(cluster, bank_process, result)
            code = _report_bank(result, say, as_json=as_json)
        if keep:
            # The verification needed epochs to stop.
            await cluster.call("PUT", "/v1/policy", {"kind": "periodic", "interval_ms": 1000})
            _print_keep_hints(folder, say)
            coordinators = [coordinator.child for coordinator in cluster.coordinators if coordinator.child is not None]
            await keep_running([*cluster.participants.values(), *coordinators], say)
    except asyncio.CancelledError:
        say("stopping all processes that the demo started")
        code = 0 if keep else 130
    finally:
        await cluster.stop(in_order=keep)
        if broker is not None:
            await broker.stop()
        if bank_process is not None:
            await bank_process.child.stop()
    return code


def _report_bank(result: Result, say: Callable[[str], None], *, as_json: bool) -> int:
    import msgspec

    from simulations.processes.demo import bank

    if as_json:
        click.echo(msgspec.json.encode(result).decode())
    else:
        correct = sum(1 for total in result.totals if total == result.total_expected)
        say("")
        say(f"epochs committed           {result.epochs_committed}")
        say(f"epochs aborted             {result.epochs_aborted}")
        for abort in result.aborted:
            say(f"  epoch {abort['epoch']}: {bank.describe_abort(abort)}")
        say(f"messages handled           {result.messages}")
        say(f"in-flight recorded         {result.in_flight_recorded} messages, over all cuts")
        say(f"money in each cut          {result.total_expected / 100:.2f} in {correct} of {len(result.totals)} cuts")
        say(f"rule money, while it ran   last held in epoch {result.rule_held_through}")
        accounted = "; every cut accounts for each one" if result.consistent else ""
        say(f"orders made                {result.orders_made}{accounted}")
        say(f"longest stall by a cut     {result.max_stall_ms:.1f} ms (outside of cuts: {result.idle_stall_ms:.1f} ms)")
        for seconds in result.election_seconds:
            say(f"leader killed, next after  {seconds:.2f} s")
        for recovery in result.recoveries:
            came_from = f"epoch {recovery.epoch}" if recovery.epoch else "its turn log"
            say(
                f"{recovery.participant} killed, work after".ljust(27) + f"{recovery.seconds.total:.2f} s ({came_from})"
            )
        say(f"rollbacks                  {result.rollbacks}")
        say(
            f"the bank's own ledger      {result.charges} charges, {result.charges_cents / 100:.2f}: "
            f"{result.charges_duplicated} twice, {result.charges_lost} lost"
        )
        agreed = "; its state agrees with the bank" if result.consistent else ""
        say(f"payouts of the wallet      {result.payouts}{agreed}")
        for problem in result.problems:
            say(f"WRONG: {problem}")
        say(
            "every manifest verified offline: consistent"
            if result.consistent
            else "NOT CONSISTENT: see the problems above"
        )
    return 0 if result.consistent else 4


def _report_scripted(sums: list[EpochSums], say: Callable[[str], None], *, as_json: bool) -> int:
    consistent = all(cut.right for cut in sums)
    if as_json:
        document = {
            "epochs_committed": len(sums),
            "totals": [cut.total for cut in sums],
            "total_expected": sums[0].expected if sums else None,
            "in_flight_recorded": sum(cut.in_flight for cut in sums),
            "consistent": consistent,
            "problems": [finding for cut in sums for finding in cut.findings],
        }
        click.echo(json.dumps(document))
    else:
        say(
            f"{len(sums)} snapshots, each with exactly the file's tokens"
            if consistent
            else "WRONG: a snapshot is invalid or has the wrong number of tokens"
        )
    return 0 if consistent else 4


def _print_keep_hints(folder: Path, say: Callable[[str], None]) -> None:
    say("")
    say("the cluster stays up, and takes an epoch every second; in another terminal:")
    say(f"  export CLEANCUT_DIR={folder}")
    for command in (
        "status",
        "epoch list",
        "epoch show latest",
        "epoch messages latest",
        "epoch why latest",
        "epoch verify latest",
        "epoch state latest account/a1",
    ):
        say(f"  cleancut {command}")
    say("or in a browser:")
    say("  cleancut ui")
    say("participants and coordinators are restarted if they exit")
    say("Ctrl-C ends it")
