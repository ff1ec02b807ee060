"""Before a manual epoch, makes participants save external edits to workspaces (folders that are agent state).

Periodic epochs skip this, because it scans every file of every workspace.
"""

from __future__ import annotations

import asyncio
import json
import logging
from typing import TYPE_CHECKING, Final

from coordinator.runtime.http.errors import ApiError
from protocol.control.messages import Consult, Consulted
from protocol.control.operator_requests import SaveOutsideEdits

if TYPE_CHECKING:
    from coordinator.ledger import Ledger
    from coordinator.runtime.participants.connections import ParticipantHub

log = logging.getLogger("cleancut.coordinator")

_ANSWER_SECONDS: Final = 10.0
_ATTEMPTS: Final = 3
"""A participant answers within eight seconds, and keeps what it has saved until then."""


async def save_outside_edits(hub: ParticipantHub, ledger: Ledger) -> tuple[list[str], list[str]]:
    """Returns a warning for each participant that has failed, and the agents whose edits may be unsaved.

    It does not raise, since an epoch without those edits is still of use.
    """
    participants = hub.with_workspaces()
    answers = await asyncio.gather(*(_ask(hub, session) for session in participants))
    warnings = []
    unsaved: list[str] = []
    for link, (failure, agents) in zip(participants.values(), answers, strict=True):
        if failure:
            warnings.append(f"the epoch may lack files of {link.participant}: {failure}. Fix the cause and try again")
            log.warning("%a", warnings[-1])
            record = ledger.state.participants.get(link.participant)
            unsaved += agents or (record.agents if record else ())
    return warnings, unsaved


async def _ask(hub: ParticipantHub, session: int) -> tuple[str, list[str]]:
    """Returns what has failed, if anything, and for which agents. Without an answer it names none."""

    def request(number: int) -> Consult:
        return Consult(session=session, request=number, what=SaveOutsideEdits())

    for _ in range(_ATTEMPTS):
        try:
            answer = await hub.asks.ask(hub, session, request, _ANSWER_SECONDS)
        except ApiError as error:
            return error.message, []
        if isinstance(answer, Consulted) and not answer.code:
            failures = json.loads(answer.body)["failures"]
            return "; ".join(failures.values()), list(failures)
    return "it has not finished in time", []
