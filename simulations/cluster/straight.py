"""Clients that go straight to an agent's host. The simulator has no HTTP, so they call what the host's routes call.

I48: under a strict lease, a host takes no input and tells of no call once another host runs the agent in a later incarnation.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.runtime.outside.input_log import Taken
from protocol.calls import ELSEWHERE
from protocol.control.hosts import NOT_HERE
from protocol.control.messages import Ingest
from protocol.control.operator_requests import ReadReply
from protocol.errors import Refused
from protocol.ids import MessageId
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from simulations.cluster.participant import ParticipantLife


async def give_straight(life: ParticipantLife, agent: str, message: object, token: str) -> Taken | None:
    """Give a host an input, and ask it for the reply. None: the host sends the client elsewhere.

    Raises:
        Refused: The input was refused, or nobody knows whether it was taken.
    """
    driver, probe = life.driver, life.cluster.probes.hit
    if not life.cluster.options.straight or driver is None or not driver.host_api.has(agent):
        return None
    name, version, body = driver.input.encoded(message)
    asked = Ingest(session=0, request=0, agent=agent, name=name, version=version, body=body, token=token, encoded=True)
    successor = _successor(life, agent)
    answer = await driver.host_api.take(asked)
    if answer is not None and answer.code == NOT_HERE:
        probe("straight.refused_by_former_host" if successor else "straight.refused")
        return None
    if answer is None or answer.code:
        raise Refused("ended" if answer is None else answer.code, f"{life.name} has not acknowledged the input")
    probe("straight.taken")
    _judge(life, f"takes input for {agent}", successor)
    # In a task of its own, so that the acknowledgement does not wait for it.
    life.run(_ask_for_reply(life, agent, token), name="reply")
    return Taken(MessageId(bytes.fromhex(answer.message)), answer.position, duplicate=answer.duplicate)


async def _ask_for_reply(life: ParticipantLife, agent: str, token: str) -> None:
    assert life.driver is not None, "it has taken the input"
    successor = _successor(life, agent)
    if token and (await life.driver.host_api.reply(ReadReply(token=token)))["state"] != ELSEWHERE:
        _judge(life, f"tells how a call of {agent} stands", successor)


def _successor(life: ParticipantLife, agent: str) -> str:
    """Another host that runs this agent in a later incarnation now; "": there is none."""
    for other in life.cluster.lives.values():
        later = other.alive and other.member and other.machine.incarnation > life.machine.incarnation
        if later and other.machine.router.is_here(agent):
            return other.name
    return ""


def _judge(life: ParticipantLife, what: str, successor: str) -> None:
    if successor and life.driver is not None and life.driver.lease.lease.rule == "strict":
        life.loop.fail(
            Violation("I48", f"{life.name} {what}, though {successor} had got that agent before the request")
        )
