"""Checks that each external effect happens once and that its agent stores the right result (invariant I29).

The simulated external service itself rejects a repeated effect. At each cut, this oracle checks that an agent's state
counts exactly the effects that it performed, excluding those of a turn still running. These runs have no rollbacks, so
an agent's count starts with its process.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from simulations.oracles.cuts.channel_states import cuts_of
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Sequence

    from protocol.offline.reader import EpochReader
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.workloads.external.tools import Effect, Effects


def check_effects(
    cluster: SimulatedCluster, effects: Effects, reader: EpochReader, agent: str, fields: dict[str, Any]
) -> None:
    """Check one agent of one manifest.

    Args:
        cluster: The simulated cluster.
        effects: The external service's log of effects.
        reader: The epoch's reader.
        agent: The agent's id.
        fields: Its recorded state, with ``calls`` and ``receipts``.

    Raises:
        Violation: I29.
    """
    cut = cuts_of(cluster.truth, reader.manifest)[reader.host_of(agent)]
    process = cluster.truth.processes[cut.session]
    done = effects.by_agent.get((effects.origin(process.boot_id), agent), [])
    running = [bytes(envelope.id) for envelope in reader.mailbox(agent)[:1]]
    check_recorded(f"epoch {reader.manifest.epoch}, {agent}", done, fields, at=cut.at, running=running)


def check_recorded(
    where: str, done: Sequence[Effect], fields: dict[str, Any], *, at: int, running: Sequence[bytes]
) -> None:
    """Compare a recorded state with the effects of its agent.

    Args:
        where: Context for the failure message.
        done: The effects that the agent has performed so far.
        fields: With ``calls`` and ``receipts``.
        at: Instant of the cut.
        running: Message of the turn that may have been running at the cut.

    Raises:
        Violation: I29.
    """
    happened = [effect for effect in done if effect.at <= at and effect.position.message not in running]
    calls = int(fields.get("calls", 0))
    if calls != len(happened):
        raise Violation("I29", f"{where}: its state counts {calls} effects, {len(happened)} were done")
    results = {effect.position.token: effect.result for effect in happened}
    for token, result in fields.get("receipts", {}).items():
        if results.get(token) != result:
            raise Violation("I29", f"{where}: it remembers {result} for token {token}, which gave {results.get(token)}")
