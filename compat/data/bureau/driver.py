"""Controls and inspects a release's sample program `bureau.py`, for both recording and checking.

Files in the folder `world` switch the program's behaviour:

- `broken`: the step `fly` raises.
- `sleepy`: waiting turns leave memory after two seconds.
"""

from typing import Any

from compat.data.agency.driver import Agency


class Bureau(Agency):
    """A running `bureau.py`, in folder mode."""

    def approve_as(self, approver: str, agent: str) -> Any:
        """Send an approval to a workflow, and return whether it was a duplicate. Most wait for that of `boss`."""
        return self.request("tell", agent, "Approval", f"{agent} {approver}", by=approver)

    def result(self, agent: str) -> Any:
        """Wait for a workflow's result."""
        return self.request("run", agent, "result")

    def failed_agents(self) -> list[str]:
        """Return the agent of each dead letter."""
        return [letter["agent"] for letter in self.cli("dead-letters", "list")["dead_letters"]]
