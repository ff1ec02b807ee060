"""Checks that the read-only API reports epochs, members and states correctly, and names who did not respond (P10).

A replica may lag, so a response may omit recent events unless it was requested with `fresh`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from simulations.world.violations import Violation

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.oracles.ground_truth import RecordedCut

Document = dict[str, Any]


class ViewOracle:
    """Checks the response to one request. Create it before sending the request, to capture the state at that time."""

    def __init__(self, cluster: SimulatedCluster, request: str) -> None:
        self._cluster = cluster
        self._history = cluster.oracles.history
        self._request = request
        self._committed = self._history.committed if "fresh=1" in request else 0
        self._steps = self._steps_now()
        self._sessions = self._known_to_all()

    def _expect(self, holds: object, otherwise: str) -> None:
        if not holds:
            raise Violation("P10", f"{self._request}: {otherwise}")

    def _steps_now(self) -> dict[str, int]:
        """Participant -> the callbacks that all its processes have run."""
        steps = dict.fromkeys(self._cluster.participants, 0)
        for loop in self._cluster.loops:
            if loop.owner.name in steps:
                steps[loop.owner.name] += loop.steps
        return steps

    def _known_to_all(self) -> set[tuple[str, int]]:
        """Return the sessions that every coordinator considers live."""
        ledgers = [process.ledger for process in self._cluster.log.processes.values()]
        known = [
            {(record.id, record.session) for record in ledger.participants.all() if record.live} for ledger in ledgers
        ]
        return set.intersection(*known) if known else set()

    # --- of the ledger ------------------------------------------------------------------------------------------------

    def status(self, response: Document) -> None:
        """Check the newest epoch and the incarnation, and that unknown alerts are reported as a problem."""
        history = self._history
        newest = response["epochs"]["newest_committed"]
        self._expect(not newest or history.states.get(newest) == "committed", f"epoch {newest} is not committed")
        self._expect(newest >= self._committed, f"it has epoch {newest}, and {self._committed} was committed before")
        incarnation = response["incarnation"]
        exists = incarnation <= history.incarnation or incarnation == history.rebuilt_incarnation
        self._expect(exists, f"there is no incarnation {incarnation}")
        asked_nobody = response["alerts"] is None or response["alerts"]["unknown"]
        self._expect(response["problems"] or not asked_nobody, "it names no problem, and does not know all alerts")

    def doctor(self, response: Document) -> None:
        """Check that the overall verdict agrees with the individual checks."""
        self._expect(response["ok"] == all(check["ok"] for check in response["checks"]), f"its verdict is {response}")

    def epochs(self, response: Document) -> None:
        """Check each row, and that a fresh listing includes the newest commit."""
        for row in response["epochs"]:
            self.epoch(row)
        newest = max((row["epoch"] for row in response["epochs"]), default=0)
        self._expect(newest >= self._committed, f"it ends at {newest}, and {self._committed} was committed before")

    def epoch(self, response: Document) -> None:
        """Check an epoch's outcome, manifest and members against the ledger's history."""
        history = self._history
        number = response["epoch"]
        state = response["state"]
        self._expect(number in history.started, f"epoch {number} has never started")
        if state in {"committed", "aborted"}:
            self._expect(history.states[number] == state, f"epoch {number} is {history.states[number]}, not {state}")
        if state == "committed":
            self._expect(response["manifest"] == history.sealed[number], f"epoch {number} has another manifest")
        sessions = history.started[number].sessions
        self._expect(response["members_count"] == len(sessions), f"epoch {number} has the members {sessions}")
        if "members" in response and not response["trimmed"]:
            reported = {name: member["session"] for name, member in response["members"].items()}
            self._expect(reported == sessions, f"epoch {number} has the members {sessions}, not {reported}")

    def members(self, response: Document) -> None:
        """Each session was given to the participant that is named with it."""
        for row in response.get("members") or response.get("participants") or ():
            process = self._cluster.truth.processes.get(row["session"])  # None: it has not heard of its session
            self._expect(process is None or process.name == row["id"], f"session {row['session']} is not {row['id']}'s")

    def events(self, events: list[Document]) -> None:
        """Check that sequence numbers increase and that commits are reported once and in order."""
        numbers = [event["seq"] for event in events]
        self._expect(numbers == sorted(set(numbers)), f"the events have the numbers {numbers}")
        reported = [event["epoch"] for event in events if event["kind"] == "epoch-committed"]
        committed = [number for number in sorted(set(reported)) if self._history.states.get(number) == "committed"]
        self._expect(reported == committed, f"it tells of the commits {reported}")

    # --- of the store -------------------------------------------------------------------------------------------------

    def _cut_with(self, epoch: int, agent: str) -> RecordedCut | None:
        """Return the cut that holds the agent, or None if it was suspended in that epoch."""
        sessions = self._history.started[epoch].sessions.values()
        cuts = (self._cluster.truth.cuts[session, epoch] for session in sessions)
        return next((cut for cut in cuts if agent in cut.states), None)

    def stored_agents(self, response: Document) -> None:
        """Each member's agents are listed with it, and with the messages that waited for them at its cut."""
        epoch = response["epoch"]
        rows = {row["agent"]: row for row in response["agents"]}
        for host, agents in self._history.started[epoch].agents.items():
            for agent in agents:
                self._expect(rows.get(agent, {}).get("participant") == host, f"{host} had {agent} in epoch {epoch}")
        for agent, row in rows.items():
            if (cut := self._cut_with(epoch, agent)) is not None:
                count = len(cut.mailboxes[agent])
                self._expect(row["mailbox_count"] == count, f"{count} messages waited for {agent}: {row}")

    def stored_state(self, response: Document) -> None:
        """The numbers in an agent's state are those of its cut."""
        cut = self._cut_with(response["epoch"], response["agent"])
        if (
            cut is None
            or not (state := cut.states[response["agent"]])
            or not self._cluster.workload.has_external_effects
        ):
            return  # the other workloads record digests of states
        for name, value in msgspec.msgpack.decode(state).items():
            if type(value) is int:
                self._cluster.probes.hit("view.state_compared")
                self._expect(
                    response["fields"].get(name) == value, f"{name} was {value}: {response['fields'].get(name)}"
                )

    def verified(self, response: Document) -> None:
        """Once the faults have ended, an epoch verifies unless something in the store was damaged."""
        if self._cluster.healing and not self._cluster.store.spoiled.originals and self._committed:
            self._expect(response["ok"], f"nothing is damaged, and it finds {response['findings']}")

    # --- of the participants ------------------------------------------------------------------------------------------

    def listing(self, response: Document) -> None:
        """Check that all live participants were queried, and that any that has not run since is listed as silent."""
        missed = {name for name, _ in self._sessions & self._known_to_all()}.difference(response["asked"])
        self._expect(not missed, f"{sorted(missed)} were not asked")
        silent = {entry["participant"] for entry in response["unanswered"]}
        steps = self._steps_now()
        for name in response["asked"]:
            if steps[name] == self._steps[name]:
                self._cluster.probes.hit("view.names_the_silent")
                self._expect(name in silent, f"{name} cannot have answered, and the view does not say so")
