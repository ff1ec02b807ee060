"""Controls and inspects a release's sample program `agency.py`, for both recording and checking.

Files in the folder `world` switch the program's behaviour:

- `hang`: some steps never finish.
- `broken`: one workflow fails, and one record is unreadable.
- `unpatched`: the `shop` agents have their code from before an edit under `ctx.patched`.
- `newer`: the Avro schema of orders has an additional field.
"""

import json
from typing import Any

from compat.data.office.driver import Office


class Agency(Office):
    """A running `agency.py`: in folder mode, or in database mode."""

    @property
    def has_inbox(self) -> bool:
        return self.location[0] == "--database"

    def receipts(self) -> dict[str, str]:
        """Return the random receipt of each external effect."""
        lines = (self.world / "receipts.txt").read_text().splitlines()
        return dict(line.split("=") for line in lines)

    def outputs(self) -> list[str]:
        """Return the outputs in the sink `events`, sorted."""
        *complete_lines, _ = (self.world / "events.jsonl").read_text().split("\n")
        return sorted(json.loads(line) for line in complete_lines)

    def workflow(self, method: str, *agents: str) -> list[Any]:
        """Call a method of each workflow's handle. A status is returned as the text of `ctx.set_status`."""
        return self.request_all("run", *((agent, method, {}, "") for agent in agents))

    def send_note(self, agent: str, text: str) -> Any:
        """Send a note to a workflow, and return whether it was a duplicate."""
        return self.request("tell", agent, "Note", f"{agent} {text}", text=text)

    def approve(self, agent: str) -> None:
        self.request("tell", agent, "Approval", f"{agent} ann", by="ann")

    def publish(self, split: str, *records: str) -> None:
        """Append records, each written as `KEY VALUE`, to a split such as `orders.0`."""
        with (self.world / split).open("a") as file:
            file.writelines(f"{record}\n" for record in records)

    def spend(self, method: str, *jobs: str) -> list[Any]:
        """Request one limited step for each job. A job is named `TENANT-NUMBER`."""
        requests = [(f"spender/{job}", "Job", {"id": job, "tenant": job.partition("-")[0]}, job) for job in jobs]
        return self.request_all(method, *requests)

    def waiting_steps(self) -> dict[str, int]:
        """Return the number of steps that wait for each limit."""
        limits = self.cli("limits", "list")["limits"]
        return {limit["limit"]: limit["use"]["waiting"] + limit["use"]["backlog"] for limit in limits}

    def enqueue(self, text: str) -> None:
        """Write a letter to the PostgreSQL inbox, as another application would."""
        import psycopg

        from cleancut import Say
        from cleancut.streams import PostgresInbox

        url = str(self.location[1])
        with psycopg.connect(url) as connection:
            PostgresInbox("letters", url).enqueue(connection, "diary/letters", Say(text), token=text)
