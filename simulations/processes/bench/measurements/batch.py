"""A batch under a model's quota: responses with 429, and the share of the quota used.

Measured: 2,000 documents of three tenants under one `Limit`, on 1 and 3 workers with ``database=``. The model allows 20
requests at once and 600 a minute. The runs mostly wait, so they run at the same time, each with its own model.

Reference: a DBOS queue with the same concurrency and rate.

Bound: no 429, with the whole quota used.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

from simulations.processes.bench.document_service import available_systems, document_service, workload_of
from simulations.processes.bench.measure import Row, Settings, peer_comparison_rows, row_alone, row_of

NAME = "batch"


async def run(settings: Settings) -> list[Row]:
    """Start every system at every size, and give each the batch."""
    systems = available_systems(NAME, settings)
    if not systems:
        return []
    documents = workload_of(settings).documents
    sizes = settings.pick([2], [1, 3], [1, 3])
    async with AsyncExitStack() as stack:
        services = {
            (system, workers): await stack.enter_async_context(document_service(system, workers, settings))
            for workers in sizes
            for system in systems
        }
        await asyncio.gather(*(service.batch(documents) for service in services.values()))
    rows = []
    for workers in sizes:
        models = {system: services[system, workers].model for system in systems}
        work = f"{documents:,} documents on {workers} {'worker' if workers == 1 else 'workers'}"
        refused = {system: model.refused for system, model in models.items()}
        rows.append(_refusals(f"status 429 for {work}", refused, settings))
        case = f"share of the quota used by {work}"
        used = {system: [model.percent_used()] for system, model in models.items()}
        rows.append(row_of(NAME, case, "%", [(used["Cleancut"][0], 1)], bar=90, at_least=True, unit="%"))
        if "DBOS" in systems:
            rows += peer_comparison_rows(NAME, case, "%", used, settings.peers, bars={}, at_least=True)
    return rows


def _refusals(case: str, refused: dict[str, int], settings: Settings) -> Row:
    ours = refused["Cleancut"]
    row = row_alone(NAME, case, "responses", [ours], bar=0)
    if "DBOS" in refused:
        # `row_of` needs a positive reference, and DBOS may have no 429 either.
        row.ratio = row.low = row.high = ours / max(refused["DBOS"], 1)
        row.samples = [[ours, refused["DBOS"]]]
        row.against = settings.peers["DBOS"].label
        row.peer = True
    return row
