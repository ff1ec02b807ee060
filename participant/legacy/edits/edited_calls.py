"""Gathers the evidence about a workflow's changed call for `participant.agents.steps.verdicts`. No I/O.

A call counts as finished once it is sent, because the other agent then acts on the old message in any case. Its target
says whom it concerns, so a call to another agent is never a rewording.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from participant.agents.steps import verdicts
from participant.agents.steps.identity import Identity, Place, decode_identity
from participant.agents.steps.verdicts import Evidence, Verdict, difference_of
from protocol.calls import CALL

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.agents.calls.journal import Request, RequestIds
    from protocol.epochs.journal import Position

_LOOK_AHEAD: Final = 64
"""How many later calls are compared with a changed one. Comparing all would make a long loop quadratic."""


class CallEdits:
    """Assesses the changed calls of one run."""

    def __init__(
        self, ids: RequestIds, is_between_same_waits: Callable[[Position, Identity | None, Identity], bool]
    ) -> None:
        self._ids = ids
        self._is_between_same_waits = is_between_same_waits
        self._places: set[tuple[str, str, Place | None]] = set()
        """The target, name and place of each call that has taken a record."""
        self._taken: set[Request] = set()
        self._series: defaultdict[tuple[str, str], list[bytes]] = defaultdict(list)
        """The recorded calls by target and name, in order."""
        self._index: dict[bytes, int] = {}
        for request_id, (request, _) in ids.recorded.items():
            self._index[request_id] = len(self._series[request[:2]])
            self._series[request[:2]].append(request_id)

    def examine(
        self,
        request: Request,
        identity: Identity,
        record_id: bytes | None,
        *,
        is_declared: bool = False,
        follows_deploy: bool = False,
    ) -> Verdict:
        """Return the verdict on a call that equals no unused record. With `Verdict.EDITED`, it has taken this one."""
        has_same_target = record_id is not None and self._ids.unclaimed[record_id].target == request.target
        recorded = self._identity(record_id) if record_id and has_same_target else None
        place = request.target, request.name, identity.place
        evidence = Evidence(fits_taken_record=place in self._places or request in self._taken)
        if record_id is None or recorded is None:
            return verdicts.judge(evidence)
        position = CALL, "", 0, record_id
        evidence.difference = difference_of(recorded, identity)
        evidence.is_unambiguous = self._is_only_candidate(record_id, identity)
        evidence.is_declared = is_declared
        evidence.follows_deploy = follows_deploy
        evidence.is_finished = True
        evidence.is_between_same_waits = self._is_between_same_waits(position, recorded, identity)
        verdict = verdicts.judge(evidence)
        if verdict is Verdict.EDITED:
            self._taken.add(self._ids.unclaimed[record_id])
            self._places.add(place)
        return verdict

    def _identity(self, request_id: bytes) -> Identity | None:
        return decode_identity(self._ids.identities[request_id])

    def _is_only_candidate(self, record_id: bytes, identity: Identity) -> bool:
        request, lane = self._ids.recorded[record_id]
        start = self._index[record_id] + 1
        for later in self._series[request[:2]][start : start + _LOOK_AHEAD]:
            if later in self._ids.unclaimed:
                if self._is_between_same_waits((CALL, "", 0, later), self._identity(later), identity):
                    return False
            elif self._ids.recorded[later][1] == lane:
                return False  # the run has skipped this record
        return True
