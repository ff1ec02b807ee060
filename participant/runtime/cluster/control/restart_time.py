"""Estimates how long a restart from the turn log would take, from the sizes of the logs and the agents' state.

A *sleeper* is an agent that was evicted from memory. It is *filed* once its record is in a *sleeper file*, a sorted
file in the store.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from protocol.control.alerts import Restart

if TYPE_CHECKING:
    from participant.runtime.api.ingress.input_gate import InputGate
    from participant.runtime.cluster.hosting.restorer import Restorer
    from participant.runtime.execution.sleep.sleepers import Sleepers
    from participant.runtime.execution.turn_log.log import TurnLog
    from participant.runtime.persistence.epochs.writer import EpochWriter
    from participant.runtime.shared.core import Core

# Unit costs, measured on one core of a small cloud machine. A filed sleeper is a sleeping agent indexed on disk.
_NS_PER_RECORD: Final = 6_000
_NS_PER_LOG_BYTE: Final = 5
_NS_PER_STATE_BYTE: Final = 5
_NS_PER_AGENT: Final = 130_000
_NS_PER_SLEEPER: Final = 20_000
_NS_PER_FILED_SLEEPER: Final = 300
_NS_PER_INPUT_BYTE: Final = 20


def estimate(
    core: Core, turn_log: TurnLog, *, epoch_writer: EpochWriter, sleepers: Sleepers, restorer: Restorer, gate: InputGate
) -> Restart:
    """Estimate the cost of restarting now."""
    awake = len(core.roster.hosts)
    asleep = len(sleepers.asleep)
    state_bytes = epoch_writer.capturer.state_bytes or turn_log.loaded_bytes or restorer.state_bytes
    ns = (
        turn_log.records_since_base * _NS_PER_RECORD
        + turn_log.bytes_since_base * _NS_PER_LOG_BYTE
        + state_bytes * _NS_PER_STATE_BYTE * awake // max(1, awake + asleep)
        + awake * _NS_PER_AGENT
        + len(sleepers.asleep.recent) * _NS_PER_SLEEPER
        + len(sleepers.asleep.filed) * _NS_PER_FILED_SLEEPER
        + (0 if gate.log is None else gate.log.size) * _NS_PER_INPUT_BYTE
    )
    return Restart(ms=ns // 1_000_000, replay_bytes=turn_log.bytes_since_base)
