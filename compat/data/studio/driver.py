"""Controls and inspects a release's sample program `studio.py`, for both recording and checking."""

from typing import Any

from compat.data.desk.driver import Desk

WAIT = {"when_busy": "wait"}


class Studio(Desk):
    """A running `studio.py`, either in folder mode or in database mode."""

    @property
    def location(self) -> tuple[str, object]:
        url = self.folder.with_name("database.url")
        return ("--database", url.read_text()) if url.exists() else super().location

    @property
    def adapter_kinds(self) -> tuple[str, ...]:
        return ("graph", "typed", "sdk") if self.location[0] == "--dir" else ()

    @property
    def claims(self) -> list[str]:
        """The names of the `claim` agents. In folder mode there are enough for their turns to spill to files."""
        return [f"{number:03}" for number in range(600 if self.adapter_kinds else 12)]

    def job(self, agent: str, name: str) -> Any:
        return self.request("call", agent, "Job", name, id=name)

    def say(self, agent: str, text: str, kind: str = "Say", method: str = "call") -> Any:
        return self.request(method, agent, kind, f"{agent} {text}", text=f"{agent}: {text}")

    def questions(self) -> dict[str, Any]:
        return {
            question["agent"]: question["token"]
            for question in self.cli("questions", "list", "--limit", 1000)["questions"]
        }

    def tasks(self) -> dict[str, Any]:
        """Return the agent and state of a sample of tasks, looked up by label."""
        names = ("ann", "bob", "eve", "moon", "nap", "call", "007")
        listed = [task for name in names for task in self.cli("task", "list", "--label", f"of={name}")["tasks"]]
        return {task["token"]: [task["agent"], task["state"]] for task in listed}

    def due(self, agent: str) -> dict[str, int]:
        """Return the due time of each of an agent's timers."""
        return {timer["key"]: timer["at_ms"] for timer in self.cli("timers", "list", "--agent", agent)["timers"]}
