"""Controls and inspects a release's sample program `depot.py`, for both recording and checking."""

import json
import threading
from pathlib import Path
from typing import Any

from compat.support.cli import run_json
from compat.support.cluster import Cluster
from compat.support.documents import abbreviate
from compat.support.waiting import TIMEOUT_SECONDS

CUSTOMERS = [f"customer/{name}" for name in ("ann@example.com", "Zoë", "Bob", "bob", "+49 30 1", "c", "d", "e")]

FORGOTTEN = ["customer/quits", "customer/erased"]

TRAVELLER = "traveller/Zoë"


class Depot(Cluster):
    """A running `depot.py`, either in folder mode or as a cluster with coordinators."""

    @property
    def world(self) -> Path:
        """The folder that simulates external systems."""
        return self.folder.parent / "world"

    @property
    def effects(self) -> list[str]:
        """All external effects so far, sorted. A duplicate means that a step ran twice."""
        path = self.world / "bank.txt"
        return sorted(path.read_text().splitlines()) if path.exists() else []

    def request_all(self, method: str, *requests: tuple[str, str, dict[str, Any], str]) -> list[Any]:
        """Send concurrent requests through the first participant's stdin, and return the replies.

        Args:
            method: For example `ingest`, `call`, or `call:5` for a call with a five-second timeout.
            requests: Each is (agent, message type, fields, idempotency key).
        """
        name = "p1" if "p1" in self.running else "alone"
        child = self.running[name]
        assert child.stdin is not None
        assert child.stdout is not None
        print(json.dumps([[method, *request] for request in requests]), file=child.stdin, flush=True)
        watchdog = threading.Timer(2 * TIMEOUT_SECONDS, child.kill)
        watchdog.start()
        line = child.stdout.readline()
        watchdog.cancel()
        assert line, f"{name} exited: {self.log(name)}"
        return list(json.loads(line))

    def ingest(self, *requests: tuple[str, str, dict[str, Any], str]) -> None:
        """Send input without waiting for its turns, and assert that none of it is a duplicate."""
        answers = self.request_all("ingest", *requests)
        assert answers == [False] * len(requests), answers

    def read_states(self, *agents: str) -> dict[str, Any]:
        """Ask each agent to report its own state."""
        return dict(zip(agents, self.request_all("call", *((agent, "Look", {}, "") for agent in agents)), strict=True))

    def retained_epochs(self) -> list[int]:
        """Return the numbers of the epochs that can be restored."""
        listed = self.cli("epoch", "list", "--limit", 1000)["epochs"]
        return sorted(epoch["epoch"] for epoch in listed if epoch["state"] == "committed")

    def waiting(self) -> dict[str, Any]:
        """Return everything that waits for an operator."""
        agents = self.cli("agent", "list", "--limit", 1000)["agents"]
        letters = self.cli("dead-letters", "list")["dead_letters"]
        return {
            "questions": [
                [question["token"], question["question"]] for question in self.cli("questions", "list")["questions"]
            ],
            "in doubt": {step["agent"]: step["token"] for step in self.cli("steps", "list", "--in-doubt")["effects"]},
            "dead letters": sorted(
                [letter["id"], letter["agent"], letter["type"], letter["body"]] for letter in letters
            ),
            "stopped": [agent["agent"] for agent in agents if agent["stopped"]],
        }


def agents_of(folder: Path, epoch: int) -> dict[str, Any]:
    """Summarize every agent in an epoch while no process runs."""
    options = ("--offline", "--dir", folder)
    agents: dict[str, Any] = {}
    for listed in run_json("epoch", "state", epoch, *options).get("agents", ()):
        state = run_json("epoch", "state", epoch, listed["agent"], *options)
        if "error" in state:
            agents[listed["agent"]] = state
            continue
        summary: dict[str, Any] = {
            "fields": {name: abbreviate(value) for name, value in state["fields"].items()},
            "running, dead": [state["running"], state["dead"]],
        }
        for part in ("mailbox", "timers", "dead_letters"):
            summary[part] = [[message["type"], message["body"]] for message in state[part]]
        for part in ("outputs", "steps", "questions"):
            summary[part] = len(state[part])
        agents[listed["agent"]] = summary
    return agents


def steps_of(folder: Path) -> list[Any]:
    """List the steps recorded in the participants' local files, including archived ones."""
    listed = run_json("steps", "list", "--local", folder / "local", "--limit", 1000)
    return sorted([step["agent"], step["name"], step["token"], step["state"]] for step in listed["effects"])
