"""Finds workers that run and reach the database, but have not joined the cluster.

Such a worker usually cannot reach the leader, so its only trace is its seat: the heartbeat row that every worker renews
in the database. An alert is raised once a seat is renewed without a session, which excludes workers that are starting
or were just killed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from protocol.control.alerts import NOT_JOINED, Alert
from protocol.postgres.cluster import SEAT_IS_FRESH

POLL_SECONDS: Final = 1.0
READ_SEATS: Final = f"SELECT id, url, seen::text FROM cleancut_seats WHERE {SEAT_IS_FRESH}"  # noqa: S608 - constants


class UnjoinedWorkers:
    """What a leader has seen of seats without a session.

    Attributes:
        alerts: By the worker's id.
    """

    def __init__(self) -> None:
        self.alerts: dict[str, Alert] = {}
        self._first_renewal: dict[str, str] = {}

    def update(self, seats: Iterable[tuple[str, str, str]], joined: Collection[str]) -> None:
        """Compare the rows of `READ_SEATS` with the ids of the workers that have a session."""
        earlier = self._first_renewal
        self._first_renewal = {}
        self.alerts = {}
        for holder, url, renewal in seats:
            worker = holder.rpartition(".")[0]
            if worker in joined:
                continue
            self._first_renewal[holder] = earlier.get(holder, renewal)
            if renewal != self._first_renewal[holder]:
                self.alerts[worker] = Alert(kind=NOT_JOINED, detail=f"it runs at {url} and reaches the database")
