"""Width: the cost of an epoch, a join and a rollback, with up to 1,000 participants.

Measured: messages, bytes and CPU of the whole cluster, in one process (`simulations.processes.bench.wide_cluster`).
Each host sends to three others, or to all. Each size runs once; only `--full` goes up to 1,000, and needs 3 GB.

Reference: for the control bytes of a join among 128 hosts, the same among 32.

Bound: every member takes part in each of these operations, so messages cannot grow less than linearly.
"""

from __future__ import annotations

import gc
from typing import TYPE_CHECKING, Final, NamedTuple

from simulations.processes.bench.measure import Row, Settings, row_alone, row_of
from simulations.processes.bench.wide_cluster import Cost, WideCluster

if TYPE_CHECKING:
    from collections.abc import Iterator

NAME = "width"
SPARSE: Final = "3 targets each"
DENSE: Final = "all-to-all"


class Result(NamedTuple):
    """The measurements of one cluster."""

    costs: dict[str, Cost]
    """By operation."""
    working: int
    """Hosts that ran a turn after the rollback."""


async def run(settings: Settings) -> list[Row]:
    """Measure each size with both patterns of traffic."""
    small, large = settings.pick((4, 8), (32, 128), (32, 128))
    sparse_sizes = settings.pick([4, 8], [8, 32, 128], [8, 32, 128, 256, 1000])
    dense_sizes = settings.pick([4, 8], [8, 32, 128], [8, 32, 128, 256])
    dense = {size: await measure(size, all_to_all=True) for size in dense_sizes}
    sparse = {size: await measure(size, all_to_all=False) for size in sparse_sizes}
    hosts = settings.pick(4, 16, 16)
    epochs = await epochs_of_a_replacement(hosts)
    join_kb = {size: result.costs["join"].control_bytes / 1000 for size, result in dense.items()}
    return [
        row_alone(NAME, f"membership: one join and one leave among {hosts} hosts", "epochs", [epochs], bar=10),
        row_of(
            NAME,
            f"membership: control bytes of a join among {large} hosts",
            f"among {large} / among {small}",
            [(join_kb[large], join_kb[small])],
            bar=5,
            against=f"among {small}",
            unit="kB",
        ),
        row_of(
            NAME,
            "width: join, take an epoch, roll back and all get work",
            "participants",
            [(sparse[max(sparse)].working, 1)],
            bar=max(sparse),
            at_least=True,
            unit="participants",
        ),
        *_series(SPARSE, sparse),
        *_series(DENSE, dense),
    ]


async def measure(size: int, *, all_to_all: bool) -> Result:
    """Let one more host join `size` others, take an epoch, and roll back to it.

    Raises:
        RuntimeError: The rollback did not restore the agents' state.
    """
    costs: dict[str, Cost] = {}
    # A collection would scan the heaps of all hosts, which no real host does.
    gc.disable()
    try:
        async with WideCluster(size, all_to_all=all_to_all) as cluster:
            await cluster.start()
            await cluster.work()
            await cluster.acknowledge()
            with cluster.measured() as costs["join"]:
                await cluster.join()
            await cluster.work()
            with cluster.measured() as costs["epoch"]:
                epoch = await cluster.epoch()
            await cluster.work()
            undone = cluster.visits
            with cluster.measured() as costs["rollback"]:
                await cluster.roll_back(epoch)
            working = await cluster.work()
            if cluster.visits != undone:
                raise RuntimeError(f"with {size} hosts, repeating the work after a rollback gave different counts")
    finally:
        gc.enable()
    return Result(costs, working)


async def epochs_of_a_replacement(size: int) -> int:
    """Count the epochs of one step of a rolling deploy."""
    async with WideCluster(size, all_to_all=True) as cluster:
        await cluster.start()
        await cluster.work()
        await cluster.acknowledge()
        with cluster.measured() as cost:
            await cluster.join()
            await cluster.leave()
    return cost.epochs


def _series(pattern: str, results: dict[int, Result]) -> Iterator[Row]:
    for size, result in results.items():
        for operation, cost in sorted(result.costs.items()):
            case = f"{pattern}, {size} hosts, {operation}"
            yield row_alone(NAME, case, "messages", [cost.messages])
            yield row_alone(NAME, case, "kB", [(cost.control_bytes + cost.frame_bytes) / 1000])
            yield row_alone(NAME, case, "s of CPU", [cost.cpu_seconds])
            yield row_alone(NAME, case, "s at the leader", [cost.leader_seconds])
