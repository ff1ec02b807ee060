"""Initializes the turn log of a member that failed before it could, which avoids a cluster-wide rollback.

A log's *base* describes the state on which it is replayed, and a member sends nothing until it has one. So a recovery
worker, or the member's next process, can write the base that it would have written, and continue from there. The leader
knows the agents with which a member joined, and a member saves a restore command before acknowledging it.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

import msgspec

from participant.effects.coverage import unnamed
from participant.logs.parts import WriterId
from participant.logs.segment import CorruptLog
from participant.runtime.persistence.disk.turn_base import TURNS_FORMAT, TurnBase, read_base, write_base
from protocol.control.messages import NewMember, Restore
from protocol.system.uptime import Clocks, read_clocks

if TYPE_CHECKING:
    from participant.runtime.persistence.disk.folder import LocalFolder
    from participant.runtime.persistence.disk.log import LogPart

RESTORE_FILE: Final = "restoring"


class _SavedRestore(msgspec.Struct):
    """The last acknowledged restore command (`order`), its arrival time (`came`), and the input log position."""

    order: Restore
    came: Clocks
    input_from: int


async def save_restore_command(folder: LocalFolder, command: Restore, input_from: int) -> None:
    """Save a restore command next to the log. Raises `StoreError` or `FencedError`."""
    await asyncio.to_thread(
        folder.replace, RESTORE_FILE, msgspec.msgpack.encode(_SavedRestore(command, read_clocks(), input_from))
    )


def fencing_writer(new: NewMember) -> WriterId:
    """Return a writer identity that fences the member, even if it is only frozen and has not opened the log yet."""
    return WriterId(new.ancestry.incarnation, new.member.session + 1)


def lacks_base(folder: LocalFolder, turns: LogPart, new: NewMember) -> bool:
    """Whether the member has certainly written no base. Blocks."""
    try:
        base = read_base(folder)
    except CorruptLog:
        return False
    if base is None:
        # One record is written before the base. More records mean that a base existed, and was discarded as damaged.
        return turns.extent.next - turns.extent.first <= 1
    return (base.incarnation, base.line) < (new.ancestry.incarnation, new.member.session)


def write_first_base(folder: LocalFolder, turns: LogPart, new: NewMember, cluster: str, input_from: int) -> None:
    """Write the member's base, if it has none. The log must have been taken with `fencing_writer`. Blocks."""
    if not lacks_base(folder, turns, new):
        return
    member = new.member
    ancestry = new.ancestry
    saved = None
    if new.restored:
        try:
            saved = msgspec.msgpack.decode(folder.get(RESTORE_FILE) or b"", type=_SavedRestore)
        except msgspec.MsgspecError:
            return
        if (saved.order.incarnation, saved.order.session) != (ancestry.incarnation, member.session):
            return
    clocks = read_clocks() if saved is None else saved.came
    base = TurnBase(
        cluster=cluster,
        participant=member.id,
        incarnation=ancestry.incarnation,
        session=member.session,
        line=member.session,
        position=turns.extent.next - 1,
        at=clocks.wall,
        uptime=clocks.uptime,
        boot=clocks.boot,
        agents=member.agents,
        identity=ancestry.identity,
        fresh=member.fresh,
        fresh_of=dict(member.fresh_of),
        was={agent: first for agent in member.agents if (first := ancestry.first_name(agent)) != agent},
        order=None if saved is None else saved.order,
        input_from=input_from if saved is None else saved.input_from,
        format=TURNS_FORMAT,
        # As for any fresh start of a returning member, its steps are in doubt unless this folder has had them all.
        ledgers=(unnamed(member.id, 0),) if new.returns else (),
    )
    write_base(folder, base)
