"""The in-memory coordinator's interface. It is imported by name, since the packages must not import each other."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol, cast

from participant.hidden import require_package
from protocol.control.embedded import LocalCoordinator
from protocol.lazy import import_quickly

if TYPE_CHECKING:
    from collections.abc import Mapping

    from participant.runtime.base.clock import Clock
    from protocol.control.rules import VerdictState
    from protocol.epochs.manifest import Manifest
    from protocol.ids import ClusterName
    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore
    from protocol.restore.forks import Fork


class Coordinator(LocalCoordinator, Protocol):
    """`coordinator.runtime.embedded.in_memory.InMemoryCoordinator` is one, and says more of each call."""

    @property
    def lost(self) -> tuple[str, ...]:
        """Members that have died and have not continued from their log."""

    def lose(self, participant: str) -> None:
        """End a participant's session at once."""

    async def wait_registered(self, *names: str) -> None:
        """Wait until exactly these participants have a session."""

    async def wait_members(self, *names: str) -> None:
        """Wait until exactly these participants are members."""

    async def wait_balanced(self) -> None:
        """Wait until all hosts have their share of shards."""

    def start_epoch(self, reason: str) -> int:
        """Start an epoch, and return its number."""

    async def wait_epoch(self, number: int) -> Manifest:
        """Wait until this epoch is committed."""

    def verdicts(self) -> dict[str, tuple[VerdictState, int, str]]:
        """Return each rule's state, epoch and message."""

    async def wait_verdicts(self, number: int) -> None:
        """Wait until the rules have their verdicts on this epoch."""

    def overrule(self, rule: str) -> None:
        """Release the outputs that a rule withholds."""

    async def roll_back(
        self,
        epoch: int,
        *,
        placement: Mapping[str, tuple[str, ...]] | None,
        elapsed_ns: int,
        renames: tuple[tuple[str, str], ...],
    ) -> dict[str, str]:
        """Take all participants back to an epoch."""

    async def close(self) -> None:
        """Shut down the coordinator."""


def coordinator_in_memory(
    cluster: ClusterName,
    store: ObjectStore,
    keys: ClusterKeys,
    clock: Clock,
    identity: str = "",
    fork: Fork | None = None,
    *,
    history: bool,
) -> Coordinator:
    """A new coordinator with an empty ledger. Its time of day and its limits follow `clock`."""
    require_package("coordinator", "certificate_expiry")
    module = import_quickly("coordinator.runtime.embedded.in_memory")
    made = module.InMemoryCoordinator(
        cluster=cluster, store=store, keys=keys, identity=identity, fork=fork, history=history
    )
    made.follow(clock.now, clock.call_at)
    return cast("Coordinator", made)
