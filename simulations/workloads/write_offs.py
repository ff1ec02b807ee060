"""An operator's exit for the agents that wait for side effects which a rollback has undone."""

from __future__ import annotations

import asyncio  # noqa: TID251 - it runs on the simulated loop
import json
import re
from typing import TYPE_CHECKING, Final, cast

from protocol import checks
from protocol.control.operator_requests import DecideTurns, ListTurns

if TYPE_CHECKING:
    from logging import LogRecord

    from participant.effects.parked import Parked
    from simulations.cluster.participant import ParticipantProcess

_POLL_SECONDS: Final = 0.5
_WRITTEN_OFF: Final = re.compile(r"was undone \((\w{32}) .*left out or written off")


def release_if_blocked(process: object, record: LogRecord) -> None:
    """Start an operator, if a participant's log says that an agent is blocked."""
    if checks.UNDONE_FIRST.describe("") in record.getMessage():
        participant = cast("ParticipantProcess", process)
        participant.run(_release_all(participant), name="operator")


async def _release_all(process: ParticipantProcess) -> None:
    while process.member and process.driver is not None and process.driver.steps is not None:
        if not process.driver.steps.undone.blocked_agents():
            return
        for agent, preview in await undone_blocks(process):
            await write_off(process, agent, preview)
        await asyncio.sleep(_POLL_SECONDS)


async def undone_blocks(process: ParticipantProcess) -> list[tuple[str, str]]:
    """Return each blocked agent of a participant, with the id of its preview."""
    steps = None if process.driver is None else process.driver.steps
    if steps is None or not steps.undone.blocked_agents():
        return []  # a request would read the effect ledger, which some workloads count
    response = await process.consult(ListTurns(causes=("undone",)))
    return [] if response.code else [(turn["agent"], turn["id"]) for turn in json.loads(response.body)["turns"]]


async def write_off(process: ParticipantProcess, agent: str, preview: str) -> None:
    """Let an agent continue without its undone side effects."""
    response = await process.consult(DecideTurns(action="accept", turns={agent: preview}, why="", by="ann"))
    if not response.code and json.loads(response.body)["turns"]:
        process.cluster.probes.hit("undone.written_off")


def written_off_step(turn: Parked) -> str:
    """Return the id of the written-off step that a parked step may repeat, as an operator reads it, or ""."""
    match = _WRITTEN_OFF.search(turn.reason)
    return "" if match is None else match[1]
