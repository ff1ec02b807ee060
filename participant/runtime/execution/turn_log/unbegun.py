"""Begins the log of turns of a member that was lost before it could, so that nobody has to go back for it.

Nothing leaves a member before its log has a base. So its stand-in may write the base that the member would have written, and go
on from there. The leader knows with which agents a member has joined. One that obeys a restore order notes that before it answers.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

import msgspec

from participant.logs.parts import Life
from participant.logs.segment import CorruptLog
from participant.runtime.persistence.disk.turn_base import TURNS_FORMAT, TurnBase, read_base, write_base
from protocol.control.messages import Restore
from protocol.system.uptime import Clocks, read_clocks

if TYPE_CHECKING:
    from participant.runtime.persistence.disk.folder import LocalFolder
    from participant.runtime.persistence.disk.log import LogPart
    from protocol.control.messages import NewMember

ORDER_NAME: Final = "restoring"


class _Noted(msgspec.Struct):
    """The restore order that was answered last."""

    order: Restore
    came: Clocks
    input_from: int


async def note_order(folder: LocalFolder, order: Restore, input_from: int) -> None:
    """Keep a restore order beside the log. Raises `StoreError` or `FencedError`."""
    await asyncio.to_thread(
        folder.replace, ORDER_NAME, msgspec.msgpack.encode(_Noted(order, read_clocks(), input_from))
    )


def life_after(new: NewMember) -> Life:
    """Whoever takes the log with this keeps the member from it, even if that is only frozen and has not taken it yet."""
    return Life(new.ancestry.incarnation, new.member.session + 1)


def lacks_base(folder: LocalFolder, turns: LogPart, new: NewMember) -> bool:
    """Whether the member has certainly written no base. Blocks."""
    try:
        base = read_base(folder)
    except CorruptLog:
        return False
    if base is None:
        # One record comes before the base. With more there was a base, which has been given up as damaged.
        return turns.extent.next - turns.extent.first <= 1
    return (base.incarnation, base.line) < (new.ancestry.incarnation, new.member.session)


def write_first_base(folder: LocalFolder, turns: LogPart, new: NewMember, cluster: str, input_from: int) -> None:
    """Write the member's base, if it has none. The log must have been taken with `life_after`. Blocks."""
    if not lacks_base(folder, turns, new):
        return
    member, ancestry, noted = new.member, new.ancestry, None
    if new.restored:
        try:
            noted = msgspec.msgpack.decode(folder.get(ORDER_NAME) or b"", type=_Noted)
        except msgspec.MsgspecError:
            return
        if (noted.order.incarnation, noted.order.session) != (ancestry.incarnation, member.session):
            return
    clocks = read_clocks() if noted is None else noted.came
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
        order=None if noted is None else noted.order,
        input_from=input_from if noted is None else noted.input_from,
        format=TURNS_FORMAT,
    )
    write_base(folder, base)
