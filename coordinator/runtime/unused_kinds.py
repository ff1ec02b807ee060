"""Retires on-demand kinds that a program has stopped hosting, if they have no agents or an operator forgets those.

Such a kind's shards would stay suspended forever, and none of its agents could be declared. The ledger does not know
whether shards are empty, so the leader reads their snapshots before it handles the program's registration. A suspended
snapshot never changes, and the ledger checks that the shards are still in the snapshots that were read.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import TYPE_CHECKING, Final

from coordinator.leader.events import CommandRequested
from coordinator.ledger.commands import RetireKindCommand
from coordinator.ledger.handovers import unhosted_kinds
from protocol.envelope import OUTSIDE
from protocol.epochs.suspension import SuspendedPart, kept_with
from protocol.errors import Refused, SnapshotError
from protocol.shards import Shards

if TYPE_CHECKING:
    from collections.abc import Sequence

    from coordinator.ledger.records import LedgerState
    from coordinator.ledger.results import Result
    from coordinator.runtime.driver import Driver
    from protocol.control.messages import Register
    from protocol.ports import ObjectStore

log = logging.getLogger("cleancut.coordinator")

_SECONDS_MAX: Final = 3.0
"""The registration waits meanwhile, and must be answered before the participant gives up its connection."""
_FORGET_SECONDS_MAX: Final = 60.0
"""An operator's request may have to wait for an open epoch."""
_RETRY_SECONDS: Final = 0.05
_TEMPORARY_REFUSALS: Final = frozenset({"epoch-open", "busy", "not-leader"})


def abandoned_kinds(state: LedgerState, message: Register) -> list[str]:
    """The kinds without a host that this participant declares, or that the program which it replaces had hosted."""
    if not state.suspended or message.session or message.stands_in:
        return []
    kinds = {agent.partition("/")[0] for agent in message.agents}
    # While others run, a kind may only be between two hosts, as in a rolling deploy.
    if not state.topology.members:
        own_kinds = kinds.union(message.hosts)
        for part in state.suspended:
            is_successor = message.shared_log or part.participant == message.participant
            if is_successor or not own_kinds.isdisjoint(part.shards.kinds):
                kinds.update(part.shards.kinds)
    kinds.difference_update(message.hosts)
    return sorted(kinds & unhosted_kinds(state))


async def retire_if_unused(driver: Driver, store: ObjectStore, kinds: Sequence[str]) -> None:
    """Retire those of the kinds that have no agents. After a failure they stay suspended, which loses nothing."""
    try:
        async with asyncio.timeout(_SECONDS_MAX):
            for kind in kinds:
                parts = [part for part in driver.leader.ledger.state.suspended if kind in part.shards.kinds]
                if await driver.in_thread(partial(_is_unused, store, kind, parts)):
                    await _propose(driver, RetireKindCommand(agent_kind=kind, parts=tuple(part.key for part in parts)))
    except (SnapshotError, TimeoutError) as error:
        log.warning("could not check whether %s has agents (%r); the next start tries again", ", ".join(kinds), error)


async def forget_kind(driver: Driver, store: ObjectStore, kind: str, *, dry_run: bool) -> list[str]:
    """Retire a kind that has no host, with all its agents, and return their ids. Raises `Refused` or `StoreError`."""
    parts = [part for part in driver.leader.ledger.state.suspended if kind in part.shards.kinds]
    agents = await driver.in_thread(partial(_agents_to_forget, store, kind, parts))
    if dry_run:
        return agents
    try:
        async with asyncio.timeout(_FORGET_SECONDS_MAX):
            result = await _propose(driver, RetireKindCommand(agent_kind=kind, parts=tuple(part.key for part in parts)))
    except TimeoutError:
        raise Refused("not-ready", f"the retirement of {kind} was not confirmed in time") from None
    if not result["ok"]:
        raise Refused("not-ready", f"{kind} was not retired, because a host has started or a rollback is in progress")
    return agents


def _agents_to_forget(store: ObjectStore, kind: str, parts: Sequence[SuspendedPart]) -> list[str]:
    """List the kind's agents. Raises `Refused` if dropping its shards would lose something that others wait for."""
    from protocol.offline.reader import EpochReader

    agents = set[str]()
    for part in parts:
        reader = EpochReader.open(store, part.epoch)
        snapshot = reader.snapshot(part.participant)
        shards = part.shards & Shards.all_of((kind,))
        records = [record for record in snapshot.agents if record.id in shards]
        held = filter(kept_with(snapshot, part.row()), reader.unrouted(part.participant))
        undelivered = [f"a message for {message.target}" for message in held if message.target not in shards]
        undelivered += (f"an output of {record.id}" for record in records if record.outputs)
        waiting = [message for message in reader.backlog(part.participant) if message.target in shards]
        for record in records:
            waiting += reader.mailbox(record.id)
        callers = {message.source for message in waiting if message.is_call} - {OUTSIDE}
        undelivered += (f"the reply to {caller}" for caller in sorted(callers) if not caller.startswith(f"{kind}/"))
        if undelivered:
            raise Refused("not-ready", f"{undelivered[0]} would be lost: host {kind} again until that is delivered")
        agents.update(record.id for record in records)
        agents.update(message.target for message in waiting)
    return sorted(agents)


async def _propose(driver: Driver, command: RetireKindCommand) -> Result:
    while True:
        result = await driver.ask(lambda request: CommandRequested(request=request, command=command), _SECONDS_MAX)
        if result["ok"]:
            log.info("the on-demand kind %s has no host, and is retired", command.agent_kind)
        if result.get("code") not in _TEMPORARY_REFUSALS:
            return result
        await asyncio.sleep(_RETRY_SECONDS)


def _is_unused(store: ObjectStore, kind: str, parts: Sequence[SuspendedPart]) -> bool:
    from protocol.offline.reader import EpochReader

    for part in parts:
        reader = EpochReader.open(store, part.epoch, samples=True)
        snapshot = reader.snapshot(part.participant)
        # Unrouted messages travel with the first shards that leave a part (`kept_with`), so they would be dropped too.
        if snapshot.unrouted or kind in reader.unread():
            return False
        agents = [record.id for record in snapshot.agents]
        agents += (message.target for message in reader.backlog(part.participant))
        if any(agent.startswith(f"{kind}/") and agent in part.shards for agent in agents):
            return False
    return True
