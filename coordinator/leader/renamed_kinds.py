"""Refuses a joining worker that has renamed a kind, whose agents would then start empty. No I/O.

A worker renames a kind if it brings one that the cluster has never had, in place of one that was used: an agent of it
has got a message, or has run `on_start`. So restarts, reverted deploys and the workers of a new cluster pass. "In place
of" means one of these:

* `renamed_from` says so.
* The worker's id had the old kind, and now lacks it.
* The worker lacks the old kind, and the new one resembles it. They share a field, and either the old kind has no host
  left, or they share most of their fields and messages. Workers often get a new id at each start, so only this tells a
  rename from a second service.

Only running hosts can confirm that a kind is unused, so the leader asks them. A refusal changes nothing in the ledger.
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from protocol.control.catalogs import NO_TRAITS, Traits, kind_traits
from protocol.control.messages import AskUsedKinds, Register, UsedKinds
from protocol.limits import SUSPECT_NS

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator

    from coordinator.leader.context import LeaderContext
    from coordinator.ledger.records import LedgerState, ParticipantRecord
    from protocol.ids import Instant

_ANSWER_NS: Final = 5 * SUSPECT_NS
"""A host that is silent for this long counts as having used its kinds. It may only be busy, or reconnecting."""


class Replacement(NamedTuple):
    """A new kind that takes the place of an old one."""

    old: str
    new: str


class _Question(msgspec.Struct):
    """What the leader has asked one host, on behalf of one registration."""

    until: int
    used: tuple[str, ...] | None = None


class RenameCheck:
    """Part of `Members`."""

    def __init__(self, context: LeaderContext) -> None:
        self._context = context
        self._questions: dict[int, dict[int, _Question]] = {}
        """By the connection of a waiting registration, and by the session that was asked."""

    def refusal_reason(self, connection: int, worker: Register, now: Instant) -> str | None:
        """Describe the rename that a registration makes. Returns "" if there is none, or None while hosts are asked."""
        state = self._context.ledger.state
        is_waiting = False
        for old, new in replacements(state, worker):
            hosts = witnesses(state, old)
            answers = [self._has_used(connection, session, old, now) for session in hosts]
            if not hosts or any(answers):
                return f"the new kind {new} seems to replace {old}"
            is_waiting |= None in answers
        return None if is_waiting else ""

    def _has_used(self, connection: int, session: int, kind: str, now: Instant) -> bool | None:
        questions = self._questions.setdefault(connection, {})
        if session not in questions:
            questions[session] = _Question(until=now + _ANSWER_NS)
            self._context.send(session, AskUsedKinds(request=connection))
        question = questions[session]
        if question.used is not None:
            return kind in question.used
        return True if now >= question.until else None

    def answered(self, message: UsedKinds) -> None:
        """Note a host's answer."""
        if question := self._questions.get(message.request, {}).get(message.session):
            question.used = message.kinds

    def keep_only(self, waiting: Container[int]) -> None:
        """Forget the questions for registrations that no longer wait."""
        if self._questions:
            self._questions = {key: asked for key, asked in self._questions.items() if key in waiting}


def replacements(state: LedgerState, worker: Register) -> Iterator[Replacement]:
    """Yield each kind of the cluster whose place one of the worker's new kinds takes."""
    if state.origin is not None and state.rollback is None:
        return  # A fork learns its kinds from its first rollback, which waits until each of them has a host.
    served = _kinds(worker.hosts, worker.agents)
    offered = served.union(worker.kinds)
    added = sorted(_unknown(state, offered.difference(worker.new_kinds)))
    if not added:
        return

    previous = state.participants.get(worker.participant)
    own = frozenset() if previous is None else _served_by(previous)
    hosted = _kinds(*(_served_by(record) for record in state.participants.values() if record.live))
    old_traits = _newest_traits(state)
    new_traits = kind_traits(worker.catalog)
    for old in sorted((own | hosted | _waiting_kinds(state)).difference(state.retired_kinds or ())):
        for new in added:
            if old in offered:
                # Ids of both kinds are valid, and a host cannot see whether another one has the agent under its old id.
                is_replaced = new in served and old in worker.renamed_from.get(new, ())
            else:
                traits = old_traits.get(old, NO_TRAITS), new_traits.get(new, NO_TRAITS)
                is_replaced = old in own or _resemble(*traits, is_hosted=old in hosted)
            if is_replaced:
                yield Replacement(old, new)


def witnesses(state: LedgerState, kind: str) -> list[int]:
    """Return the sessions that together know whether a kind was used, or none if a part of its past is elsewhere."""
    if kind in _waiting_kinds(state) or not state.incarnation_begun:
        return []
    hosts = [record for record in state.participants.values() if record.live and kind in _served_by(record)]
    for host in hosts:
        # A named agent exists before its first message, and its host counts only the turns that it has run itself.
        has_loaded_agents = bool(host.resumed or host.resumed_from) or state.incarnation > 1
        if has_loaded_agents and kind in _kinds(host.agents):
            return []
    return sorted(host.session for host in hosts)


def _resemble(old: Traits, new: Traits, *, is_hosted: bool) -> bool:
    shared_fields = old.fields & new.fields
    if not shared_fields:
        return False
    if not is_hosted:
        return True
    # Measured against the smaller kind, so that adding or removing fields and handlers hides nothing.
    shared = len(shared_fields) + len(old.messages & new.messages)
    smaller = min(len(traits.fields) + len(traits.messages) for traits in (old, new))
    return 2 * shared > smaller


def _newest_traits(state: LedgerState) -> dict[str, Traits]:
    return {
        kind: traits
        for _, catalog in sorted(state.catalogs.items())
        for kind, traits in kind_traits(catalog.data).items()
        if kind in catalog.kinds
    }


def _waiting_kinds(state: LedgerState) -> frozenset[str]:
    """Return the kinds that have agents without a host: suspended ones, and those of a member that has ended."""
    live = {record.session for record in state.participants.values() if record.live}
    ended = (member for member in state.topology.members if member.session not in live)
    suspended = _kinds(*(chain(part.shards.kinds, part.agents) for part in state.suspended))
    return suspended | _kinds(*(chain(member.shards.kinds, member.agents) for member in ended))


def _unknown(state: LedgerState, kinds: Iterable[str]) -> set[str]:
    """Return those of `kinds` that no worker of the cluster has served."""
    unknown = set(kinds).difference(state.sharded)
    suspended = (_kinds(part.agents) for part in state.suspended)
    for known in chain(map(_served_by, state.participants.values()), suspended):
        if not unknown:
            break
        unknown -= known
    return unknown


def _served_by(record: ParticipantRecord) -> frozenset[str]:
    return _kinds(record.hosts, record.declared, record.agents)


def _kinds(*groups: Iterable[str]) -> frozenset[str]:
    """Return the kinds in groups of agent ids or kinds."""
    return frozenset(name.partition("/")[0] for name in chain(*groups))
