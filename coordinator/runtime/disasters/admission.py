"""Decides whether a coordinator may start with its local data, by comparing that with the object store.

* If the store has a ledger written by `cleancut recover`, the coordinator starts from it, in the recorded group.
* If its folder is empty but the store shows earlier activity, it fetches the log from its peers and does not vote until
  then. If too few peers have data, it exits: empty coordinators that elected each other would overwrite the intact log.
* If the group's ledger is older than the store, it exits before acting as leader.
"""

from __future__ import annotations

import dataclasses
import logging
import time
from typing import TYPE_CHECKING, Any, Final

from coordinator.config import CoordinatorConfig, PeerConfig, parse_address
from coordinator.ledger import Ledger
from coordinator.runtime.disasters import raft_folder
from coordinator.runtime.disasters.recorded_group import group_in
from protocol.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from coordinator.ledger.records import LedgerState
    from coordinator.runtime.disasters.traces import StoreEvidence

log = logging.getLogger("cleancut.service")

LEADERLESS_SECONDS: Final = 3.0
"""How long to wait for a surviving leader, which could refill several empty coordinators at once."""
_RECOVERY_HINT: Final = "stop all coordinators, and rebuild their ledger from the store with `cleancut recover`"


class Admission:
    """The startup checks of one coordinator. The methods raise `ConfigError` if it must exit.

    Attributes:
        waiting: Why a coordinator without data has not caught up yet; otherwise empty.
    """

    def __init__(self, config: CoordinatorConfig, traces: StoreEvidence) -> None:
        self._config = config
        self._traces = traces
        self._empty: set[str] = set()
        self._quorum_possible_at = time.monotonic()
        self.waiting = ""

    def prepare(self) -> CoordinatorConfig:
        """Set the data folder up, before Raft opens it. Returns the settings to start with. Blocks."""
        config = self._config
        copy = self._traces.copy
        group = group_in(copy)
        if copy is not None and copy.recovered_at:
            if group is not None and config.id not in group.seats:
                raise ConfigError(
                    "id",
                    f"the recovered group has only {', '.join(group.seats)}. Start those and add {config.id}, "
                    "or run `cleancut recover --new-group`",
                )
            if group is None and config.join:
                raise ConfigError(
                    "join",
                    "after `cleancut recover` the group is recreated from the settings: give all "
                    "coordinators the same peers, and do not set join",
                )
            recovered = Ledger(config.cluster)
            recovered.load(copy.ledger)
            self.check(recovered.state)
            try:
                if raft_folder.install_recovered(config, copy):
                    log.warning(
                        "starting with the ledger of `cleancut recover`, from epoch %d",
                        recovered.lineage.recovery_epoch,
                    )
            except OSError as error:
                raise ConfigError(
                    "data_dir", f"cannot write the recovered ledger to {config.data_dir}: {error}"
                ) from None
        empty_state = Ledger(config.cluster).state
        if not raft_folder.is_empty(config) or not self._traces.unknown_to(empty_state):
            return config
        if len(config.members) == 1 and group is not None and {config.id} < group.seats.keys():
            # It has founded the group alone, so its settings name nobody to copy from.
            peers = {
                name: PeerConfig(raft=parse_address(name, seat.raft), http=parse_address(name, seat.http))
                for name, seat in group.seats.items()
            }
            self._config = dataclasses.replace(config, peers=peers, tls=config.raft_tls)
            return dataclasses.replace(self._config, join=True)
        if len(config.members) == 1:
            self.check(
                empty_state, ". If coordinators were added and still run, remove this one and add it again instead"
            )
        return dataclasses.replace(config, rejoin=True)

    def check(self, state: LedgerState, advice: str = "") -> None:
        """Reject a ledger that is older than the store. `state` must include all committed entries."""
        if unknown := self._traces.unknown_to(state):
            raise ConfigError(
                "data_dir",
                f"{self._config.data_dir} was lost, or is an older copy: {unknown}. Name the right folder, or "
                f"{_RECOVERY_HINT}. A new cluster needs another name or store{advice}",
            )

    def watch(self, status: Mapping[str, Any], *, led: bool) -> None:
        """Check the Raft status while catching up, and give up if no quorum has data."""
        config = self._config
        now = time.monotonic()
        if not status.get("rejoining"):
            self.waiting = ""
            return
        if config.join:
            self.waiting = f"it waits for the group's log; `cleancut coordinators` must list {config.id}"
            return
        if not self.waiting:
            self.waiting = (
                f"it has no data, and is waiting to fetch it from its peers; if theirs is lost too, {_RECOVERY_HINT}"
            )
            log.warning("%s: %s", config.data_dir, self.waiting)
        # Accumulate, so that an empty peer that has already exited still counts.
        self._empty = set() if led else {config.id, *self._empty, *status["rejoining_peers"]}
        if 2 * len(self._empty) < len(config.members):
            self._quorum_possible_at = now
        elif now - self._quorum_possible_at > LEADERLESS_SECONDS:
            names = ", ".join(sorted(self._empty))
            raise ConfigError(
                "data_dir", f"{names} have no data, so no quorum knows what the cluster did: {_RECOVERY_HINT}"
            )
