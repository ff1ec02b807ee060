"""Whether a coordinator may begin with the data that it has.

* The store has a ledger from `cleancut recover`: the coordinator begins with that one.
* Its folder is empty, and the store shows a past: it takes its data from the others, and does not vote until then. If too
  few of them have data, it ends. Empty coordinators that elected each other would replace the log of the one that is whole.
* The group's ledger knows less than the store shows: it ends, before it has led.
"""

from __future__ import annotations

import dataclasses
import logging
import time
from typing import TYPE_CHECKING, Any, Final

from coordinator.ledger import Ledger
from coordinator.runtime.disasters import raft_folder
from protocol.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from coordinator.config import CoordinatorConfig
    from coordinator.ledger.records import LedgerState
    from coordinator.runtime.disasters.traces import Traces

log = logging.getLogger("cleancut.service")

LEADERLESS_SECONDS: Final = 3.0
"""A leader that is still in office can fill several empty coordinators at once. It is heard well within this time."""
_WAY_OUT: Final = "stop all coordinators, and make their ledger anew from the store with `cleancut recover`"


class Admission:
    """The start of one coordinator. The methods raise `ConfigError` if it must not go on.

    Attributes:
        waiting: Why it has not caught up, if it has lost its data; "" otherwise.
    """

    def __init__(self, config: CoordinatorConfig, traces: Traces) -> None:
        self._config = config
        self._traces = traces
        self._empty: set[str] = set()
        self._hopeful_at = time.monotonic()
        self.waiting = ""

    def prepare(self) -> CoordinatorConfig:
        """Set the data folder up, before Raft opens it. Returns the settings to start with. Blocks."""
        config, copy = self._config, self._traces.copy
        if copy is not None and copy.recovered_at:
            if config.join:
                raise ConfigError(
                    "join",
                    "after `cleancut recover` the settings found the group anew: give all coordinators the same peers, and none join",
                )
            recovered = Ledger(config.cluster)
            recovered.load(copy.ledger)
            self.check(recovered.state)
            try:
                if raft_folder.begin_with(config, copy):
                    log.warning(
                        "begins with the ledger of `cleancut recover`, from epoch %d", recovered.lineage.recovery_epoch
                    )
            except OSError as error:
                raise ConfigError("data_dir", f"{config.data_dir} cannot take the recovered ledger: {error}") from None
        nothing = Ledger(config.cluster).state
        if not raft_folder.is_empty(config) or not self._traces.unknown_to(nothing):
            return config
        if len(config.members) == 1:
            self.check(nothing, ". If coordinators were added and still run, remove this one and add it again instead")
        return dataclasses.replace(config, rejoin=True)

    def check(self, state: LedgerState, advice: str = "") -> None:
        """This is the group's ledger, with all that was committed."""
        if unknown := self._traces.unknown_to(state):
            raise ConfigError(
                "data_dir",
                f"{self._config.data_dir} was lost, or is an older copy: {unknown}. Name the right folder, or "
                f"{_WAY_OUT}. A new cluster needs another name or store{advice}",
            )

    def watch(self, status: Mapping[str, Any], *, led: bool) -> None:
        """This is the group's status, while this coordinator has not caught up."""
        config, now = self._config, time.monotonic()
        if not status.get("rejoining"):
            self.waiting = ""
            return
        if config.join:
            self.waiting = f"it waits for the group's log; `cleancut coordinators` must list {config.id}"
            return
        if not self.waiting:
            self.waiting = f"it has no data, and waits to take it from the others; if theirs is lost, too, {_WAY_OUT}"
            log.warning("%s: %s", config.data_dir, self.waiting)
        # One that has ended for this reason still counts.
        self._empty = set() if led else {config.id, *self._empty, *status["rejoining_peers"]}
        if 2 * len(self._empty) < len(config.members):
            self._hopeful_at = now
        elif now - self._hopeful_at > LEADERLESS_SECONDS:
            names = ", ".join(sorted(self._empty))
            raise ConfigError("data_dir", f"{names} have no data, so no quorum knows what the cluster did: {_WAY_OUT}")
