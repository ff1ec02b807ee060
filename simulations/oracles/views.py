"""P10 for the API's views: what they say of epochs, members and states is so, and they name whom they could not ask.

A replica may be behind. So a view may lack what has just happened, unless it was asked for with ``fresh``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from simulations.world.violations import Violation

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.oracles.ghost import GhostCut

Document = dict[str, Any]


class ViewJudge:
    """Judges the answer to one request. It is made before that is sent."""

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
        """The sessions that every coordinator takes for alive."""
        ledgers = [life.ledger for life in self._cluster.log.lives.values()]
        known = [{(each.id, each.session) for each in ledger.participants.all() if each.live} for ledger in ledgers]
        return set.intersection(*known) if known else set()

    # --- of the ledger ------------------------------------------------------------------------------------------------

    def status(self, found: Document) -> None:
        """The newest commit is one, and nothing is called well without a leader."""
        history, newest = self._history, found["epochs"]["newest_committed"]
        self._expect(not newest or history.states.get(newest) == "committed", f"epoch {newest} is not committed")
        self._expect(newest >= self._committed, f"it has epoch {newest}, and {self._committed} was committed before")
        self._expect(found["incarnation"] <= history.incarnation, f"there is no incarnation {found['incarnation']}")
        asked_nobody = found["alerts"] is None or found["alerts"]["unknown"]
        self._expect(found["problems"] or not asked_nobody, "it names no problem, and does not know all alerts")

    def doctor(self, found: Document) -> None:
        """It is not content if a check has failed."""
        self._expect(found["ok"] == all(each["ok"] for each in found["checks"]), f"its verdict is {found}")

    def epochs(self, found: Document) -> None:
        """Each row is right, and no commit is missing that had to be there."""
        for row in found["epochs"]:
            self.epoch(row)
        newest = max((row["epoch"] for row in found["epochs"]), default=0)
        self._expect(newest >= self._committed, f"it ends at {newest}, and {self._committed} was committed before")

    def epoch(self, found: Document) -> None:
        """An end is the one that the log has, with that manifest. The members are those of the start."""
        history, number, state = self._history, found["epoch"], found["state"]
        self._expect(number in history.started, f"epoch {number} has never started")
        if state in {"committed", "aborted"}:
            self._expect(history.states[number] == state, f"epoch {number} is {history.states[number]}, not {state}")
        if state == "committed":
            self._expect(found["manifest"] == history.sealed[number], f"epoch {number} has another manifest")
        sessions = history.started[number].sessions
        self._expect(found["members_count"] == len(sessions), f"epoch {number} has the members {sessions}")
        if "members" in found and not found["trimmed"]:
            told = {name: member["session"] for name, member in found["members"].items()}
            self._expect(told == sessions, f"epoch {number} has the members {sessions}, not {told}")

    def members(self, found: Document) -> None:
        """Each session was given to the participant that is named with it."""
        for row in found.get("members") or found.get("participants") or ():
            life = self._cluster.ghost.lives.get(row["session"])  # None: it has not heard of its session
            self._expect(life is None or life.name == row["id"], f"session {row['session']} is not {row['id']}'s")

    def events(self, found: list[Document]) -> None:
        """Events have rising numbers, and tell of each commit once and in order."""
        numbers = [each["seq"] for each in found]
        self._expect(numbers == sorted(set(numbers)), f"the events have the numbers {numbers}")
        told = [each["epoch"] for each in found if each["kind"] == "epoch-committed"]
        really = [number for number in sorted(set(told)) if self._history.states.get(number) == "committed"]
        self._expect(told == really, f"it tells of the commits {told}")

    # --- of the store -------------------------------------------------------------------------------------------------

    def _cut_with(self, epoch: int, agent: str) -> GhostCut | None:
        """None: the agent was suspended in that epoch, so no process recorded it."""
        sessions = self._history.started[epoch].sessions.values()
        cuts = (self._cluster.ghost.cuts[session, epoch] for session in sessions)
        return next((cut for cut in cuts if agent in cut.states), None)

    def stored_agents(self, found: Document) -> None:
        """Each member's agents are listed with it, and with the messages that waited for them at its cut."""
        epoch, rows = found["epoch"], {row["agent"]: row for row in found["agents"]}
        for host, agents in self._history.started[epoch].agents.items():
            for agent in agents:
                self._expect(rows.get(agent, {}).get("participant") == host, f"{host} had {agent} in epoch {epoch}")
        for agent, row in rows.items():
            if (cut := self._cut_with(epoch, agent)) is not None:
                count = len(cut.mailboxes[agent])
                self._expect(row["mailbox_count"] == count, f"{count} messages waited for {agent}: {row}")

    def stored_state(self, found: Document) -> None:
        """The numbers in an agent's state are those of its cut."""
        cut = self._cut_with(found["epoch"], found["agent"])
        if cut is None or not (state := cut.states[found["agent"]]) or not self._cluster.workload.outside_world:
            return  # the other workloads record digests of states
        for name, value in msgspec.msgpack.decode(state).items():
            if type(value) is int:
                self._cluster.probes.hit("view.state_compared")
                self._expect(found["fields"].get(name) == value, f"{name} was {value}: {found['fields'].get(name)}")

    def verified(self, found: Document) -> None:
        """In a healed world, an epoch verifies unless something in the store was damaged."""
        if self._cluster.healing and not self._cluster.store.spoiled.meant and self._committed:
            self._expect(found["ok"], f"nothing is damaged, and it finds {found['findings']}")

    # --- of the participants ------------------------------------------------------------------------------------------

    def listing(self, found: Document) -> None:
        """Everybody was asked, and whoever has not run since the request is named as not having answered."""
        missed = {name for name, _ in self._sessions & self._known_to_all()}.difference(found["asked"])
        self._expect(not missed, f"{sorted(missed)} were not asked")
        silent, steps = {each["participant"] for each in found["unanswered"]}, self._steps_now()
        for name in found["asked"]:
            if steps[name] == self._steps[name]:
                self._cluster.probes.hit("view.names_the_silent")
                self._expect(name in silent, f"{name} cannot have answered, and the view does not say so")
