"""`Fault`, a failure that a test chooses, and the cluster configuration that such faults need."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Final

from protocol.errors import ConfigError
from protocol.settings import read_duration_ms
from simulations.faults.chosen import CHOSEN_KINDS, MOMENTS, PREFIX, STEP_FAILURES
from simulations.options import LEADER, LENGTH_MAX_NS
from simulations.options import Fault as ScheduledFault
from simulations.world.event_queue import MS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from simulations.options import Options
    from simulations.user_agents.workload import UserPlan

_NEED_A_TARGET: Final = ("crash", "freeze", "partition")
_NEED_RECOVERY: Final = ("deploy", "database-down", "disk-full")


@dataclass(frozen=True)
class Fault:
    """A failure that `simulate` injects in every seed. If it never fires, the test fails.

    Attributes:
        kind: ``crash``, ``freeze``, ``partition``, ``leader-change``, ``store-down``, ``database-down``,
            ``broker-down``, ``disk-full``, ``outage`` (of all participants) or ``deploy``.
            ``step-error`` and ``step-timeout`` make `step` raise `ConnectionError`, or hang and raise `TimeoutError`:
            before it acts, or with ``when="step-returned"`` after it has.
        target: An agent id (for its current host), a participant such as ``p1``, or ``leader``. Without a target, a
            fault affects all processes, and a deploy restarts the participants one after the other.
        at: Virtual time since the start of the run, in seconds or such as ``"2s"``. With `when`, the earliest time.
        when: A moment of an epoch, a step or a rollback, such as ``markers-sent`` or ``step-returned``.
        step: With a moment of a step: the name of the target's step or tool, such as ``charge``. Without it, the first
            seed takes the first step, and later seeds take the target's steps in turn.
        duration: How long the fault lasts, or how long a process stays down after a crash or in a deploy.
    """

    kind: str
    target: str = ""
    _: KW_ONLY
    at: float | str | timedelta | None = None
    when: str | None = None
    step: str | None = None
    duration: float | str | timedelta = "1s"

    def __post_init__(self) -> None:
        if self.kind not in CHOSEN_KINDS:
            raise ConfigError("faults", f"cannot choose the kind {self.kind!r}; choose from {', '.join(CHOSEN_KINDS)}")
        if self.when is not None and self.when not in MOMENTS:
            raise ConfigError("faults", f"unknown moment {self.when!r}; choose from {', '.join(MOMENTS)}")
        if self.step is not None and not (type(self.step) is str and self.step.strip()):
            raise ConfigError("faults", f'step must be a name, as in step="charge"; got {self.step!r}')
        if self.kind in STEP_FAILURES:
            _check_step_failure(self)
            return
        if self.step is not None and not (self.when or "").startswith("step-"):
            raise ConfigError("faults", 'step= needs a moment of a step: add when="step-returned"')
        if self.at is None and self.when is None:
            raise ConfigError("faults", f'{self.kind} needs a time or a moment: add at="2s" or when="markers-sent"')
        if self.kind in _NEED_A_TARGET and not self.target:
            raise ConfigError("faults", f'{self.kind} needs a target: an agent id, a participant or "leader"')
        if self.kind == "leader-change" and self.target not in {"", LEADER}:
            raise ConfigError("faults", f"leader-change cannot apply to {self.target}; remove the target")
        if self.kind in {"broker-down", "outage"} and self.target:
            raise ConfigError("faults", f"{self.kind} affects all participants; remove the target")
        if self.kind in {"deploy", "database-down", "disk-full"} and self.target == LEADER:
            raise ConfigError("faults", f"{self.kind} cannot apply to the leader; name an agent or a participant")
        if not scheduled(self).for_ns and self.kind not in {"crash", "outage", "deploy", "leader-change"}:
            raise ConfigError("faults", f"{self.kind} with a duration of 0 has no effect; give a longer one")


def _check_step_failure(fault: Fault) -> None:
    if fault.step is None:
        raise ConfigError("faults", f'{fault.kind} needs the name of a step: add step="charge"')
    if fault.when not in {None, "step-started", "step-returned"}:
        raise ConfigError(
            "faults", f'a step cannot fail at {fault.when}; use when="step-started" or when="step-returned"'
        )
    if fault.target == LEADER:
        raise ConfigError("faults", f"{fault.kind} cannot apply to the leader; name an agent or a participant")
    scheduled(fault)  # checks its times


def scheduled(fault: Fault) -> ScheduledFault:
    """Convert a fault to the form in which runs and replay files hold it."""
    when = fault.when or ("step-started" if fault.kind in STEP_FAILURES else None)
    return ScheduledFault(
        kind=PREFIX + fault.kind,
        who=fault.target,
        other=(fault.step or "").strip(),
        at_ns=_nanoseconds("at", fault.at or 0),
        for_ns=_nanoseconds("duration", fault.duration),
        point=MOMENTS[when] if when else "",
    )


def needs_rollback(faults: Sequence[Fault]) -> bool:
    """Whether one of the faults waits for a moment of a rollback."""
    return any((fault.when or "").startswith("rollback") for fault in faults)


def fit_cluster(options: Options, plan: UserPlan, faults: Sequence[Fault]) -> None:
    """Give a seed's cluster the parts that the faults target.

    Raises:
        ConfigError: A fault cannot apply to these agents.
    """
    kinds = {fault.kind for fault in faults}
    if {"disk-full", "database-down"} <= kinds:
        raise ConfigError("faults", "with database-down, logs are not on disks; test disk-full in a run of its own")
    if "broker-down" in kinds:
        options.broker = True
        options.listens = False
    for fault in faults:
        _check_target(fault, plan)
        if fault.kind in _NEED_RECOVERY and not options.recovery:
            raise ConfigError(
                "faults",
                f"{fault.kind} cannot apply to agents that lose their state; "
                "remove after_loss=True, and kinds that leave nothing to recover from",
            )
        if fault.target == LEADER or fault.kind == "leader-change":
            options.coordinators = max(options.coordinators, 3)
        if fault.kind == "database-down":
            options.database = True
            options.disk = False
    # As in production, a host that is cut off must stop starting steps.
    options.leases = options.recovery


def _check_target(fault: Fault, plan: UserPlan) -> None:
    processes = [LEADER, *(f"p{number + 1}" for number in range(len(plan.groups)))]
    if not fault.target or fault.target in processes:
        return
    agents = [agent for group in plan.groups for agent in group]
    try:
        plan.check_start(fault.target, agents)
    except ConfigError:
        raise ConfigError(
            "faults",
            f"{fault.kind} has the unknown target {fault.target!r}; "
            f"choose from {', '.join([*processes, *agents])}, or an agent of a kind in hosts=",
        ) from None


def _nanoseconds(name: str, value: float | str | timedelta) -> int:
    nanoseconds = read_duration_ms(name, value, unit="s") * MS
    if not 0 <= nanoseconds <= LENGTH_MAX_NS:
        raise ConfigError(name, f"must be between 0 and 24 hours, got {value!r}")
    return nanoseconds
