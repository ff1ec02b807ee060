"""The Raft group in the store's copy of the ledger, from which `cleancut recover` recreates it.

After a change of membership, the settings files no longer agree: the founders' name the first group, and the others
have ``join``. So the leader records a group that has changed, with its revoked certificates.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from coordinator.runtime.raft.seats import Members

if TYPE_CHECKING:
    from collections.abc import Sequence

    from coordinator.config import CoordinatorConfig
    from protocol.epochs.ledger_copy import LedgerCopy


class _State(msgspec.Struct):
    group: Members | None = None


class _Dump(msgspec.Struct):
    state: _State


def with_group(copy: LedgerCopy, group: Members | None) -> LedgerCopy:
    """Add a group that has changed to an unsigned copy."""
    if group is None or not group.version:
        return copy
    # Only inside the state does version 0.6.0 ignore a field and still accept the signature. No ledger loads it.
    dump = msgspec.json.decode(copy.ledger, type=dict[str, msgspec.Raw])
    state = msgspec.json.decode(dump["state"], type=dict[str, msgspec.Raw])
    return replace(copy, ledger=msgspec.json.encode({**dump, "state": {**state, "group": group}}).decode())


def group_in(copy: LedgerCopy | None) -> Members | None:
    """Return the recorded group, or None if the settings define it."""
    return None if copy is None else msgspec.json.decode(copy.ledger, type=_Dump).state.group


def group_to_recover(recorded: Members | None, configs: Sequence[CoordinatorConfig]) -> Members | None:
    """Return the group that continues, or None if an operator has written another one into these settings."""
    if recorded is None:
        return None
    for name in recorded.having("leaving"):
        recorded = recorded.changed(name, None)
    current = [config for config in configs if config.id in recorded.seats or config.id not in recorded.removals]
    if current and settings_agree(current) and _names_another_group(current[0], recorded):
        return None
    return recorded


def settings_agree(configs: Sequence[CoordinatorConfig]) -> bool:
    """Whether these settings could found one group."""
    return not any(config.join for config in configs) and len({config.members for config in configs}) <= 1


def _names_another_group(config: CoordinatorConfig, recorded: Members) -> bool:
    named = {str(name): str(config.member(name).raft) for name in config.members}
    founders = {name for name, seat in recorded.seats.items() if not seat.added}
    is_first_group = founders <= named.keys() <= founders | recorded.removals.keys()
    is_recorded_group = named == {name: seat.raft for name, seat in recorded.seats.items()}
    return not is_first_group and not is_recorded_group
