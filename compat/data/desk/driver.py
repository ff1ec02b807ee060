"""Controls and inspects a release's sample program `desk.py`, for both recording and checking."""

import json
import urllib.error
import urllib.request
from typing import Any

from compat.data.depot.driver import Depot
from compat.support.cli import run_json
from compat.support.documents import pairs
from compat.support.waiting import TIMEOUT_SECONDS

GUESTS = [f"guest/{number:03}" for number in range(600)]
"""Enough sleeping agents to spill to files. The first is deleted, and the second changes after it is spilled."""

SAMPLED_AGENTS = ("planner/main", "tidy/main", "till/main", GUESTS[1], GUESTS[-1])


class Desk(Depot):
    """A running `desk.py`, either in folder mode or as a cluster with coordinators."""

    start_timeout = 5 * TIMEOUT_SECONDS  # it imports three frameworks

    @property
    def adapter_kinds(self) -> tuple[str, ...]:
        """The agent kinds built with LangGraph, pydantic-ai and the OpenAI Agents SDK."""
        return () if self.coordinators else ("graph", "typed", "sdk")

    def start(self) -> None:
        self.start_coordinators()
        self.start_participants(*(("p1", "p2") if self.coordinators else ("alone",)))

    def request(self, method: str, agent: str, kind: str = "Look", token: str = "", **fields: object) -> Any:
        """Send one message of type `kind` with the idempotency key `token`, and return the reply."""
        return self.request_all(method, (agent, kind, fields, token))[0]

    def questions(self) -> dict[str, Any]:
        listed = self.cli("questions", "list")["questions"]
        return {
            question["agent"]: [question["token"], question["question"], question["input_token"]] for question in listed
        }

    def gaps(self) -> list[str]:
        """Return the ids of the open gaps: periods whose step records may have been lost."""
        return [alert["gap"] for alert in self.cli("status")["alerts"]["listed"] if alert["kind"] == "gap"]

    def timers(self, agent: str) -> list[str]:
        """Return the names of an agent's timers that are due years from now."""
        listed = self.cli("epoch", "state", "latest", agent)["timers"]
        return sorted(timer["body"]["name"] for timer in listed if timer["in_ns"] > 10**17)

    def status_of(self, token: str, agent: str) -> int:
        """Return the HTTP status of a read with this access token."""
        (address,) = json.loads((self.folder / "cleancut.json").read_text())["coordinators"]
        request = urllib.request.Request(
            f"http://{address}/v1/agents/{agent}/messages?wait=60s",
            data=b'{"type": "Look", "body": {}}',
            headers={"Authorization": f"Bearer {token}", "Content-Type": "application/json"},
        )
        try:
            with urllib.request.urlopen(request, timeout=100) as answer:
                return int(answer.status)
        except urllib.error.HTTPError as error:
            return error.code


def states_of(desk: Desk, epoch: object) -> dict[str, Any]:
    """Summarize a sample of agents while no process runs. Adapters' private fields are left out."""

    def listed(field: Any) -> Any:
        return list(pairs(field).values()) if isinstance(field, dict) else field

    states = {}
    for agent in (*SAMPLED_AGENTS, *(f"{kind}/ann" for kind in desk.adapter_kinds)):
        state = run_json("epoch", "state", epoch, agent, "--offline", "--dir", desk.folder)
        if "error" in state:
            states[agent] = state
            continue
        states[agent] = {
            "fields": {name: listed(field) for name, field in state["fields"].items() if name in ("notes", "lines")},
            "mailbox": [message["body"] for message in state["mailbox"] if message["type"] in ("Job", "Say")],
            "timers": [timer["body"] for timer in state["timers"]],
        }
    return states


def turns_of(document: dict[str, Any]) -> Any:
    """Summarize the finished turns in a history. Only text results are kept, since frameworks' formats vary."""

    def text(result: Any) -> str:
        return result if isinstance(result, str) else ""

    if "error" in document:
        return document
    return [
        {
            **{
                key: turn[key]
                for key in ("agent", "outcome", "part", "origin", "at_ms", "reply", "usage")
                if key in turn
            },
            "message": [turn["message"]["type"], turn["message"]["body"]],
            "steps": [[step["kind"], step["name"], step["state"], text(step.get("result"))] for step in turn["steps"]],
        }
        for turn in document["turns"]
        if turn["outcome"] != "open" and turn.get("origin")
    ]


def history_of(desk: Desk) -> dict[str, Any]:
    """Return the summarized output of several history commands."""
    queries = [("task", "show", "trip"), ("agent", "history", "till/main")] + [("task", "show", "typed 1")] * bool(
        desk.adapter_kinds
    )
    return {" ".join(query): turns_of(run_json(*query, "--dir", desk.folder, "--timeout", 60)) for query in queries}
