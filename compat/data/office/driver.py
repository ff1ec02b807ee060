"""Controls and inspects a release's sample program `office.py`, for both recording and checking.

Files in the folder `world` switch the program's behaviour:

- `hang`: some steps never finish.
- `broken`: some turns fail.
- `newer`: the `profile` agents have additional fields, as after a deployment.
- `frameworks`: the program also hosts one agent kind per framework adapter.
"""

from typing import Any

from compat.data.studio.driver import Studio
from compat.support.documents import abbreviate
from compat.support.waiting import until

LETTERS_PER_BATCH = 40
"""More than the program's `max_steps`, so that most letters wait in the limit's backlog."""

TILLS = 7

TASKS = ("done", "failed", "paused", "cancelled", "inner", "post", "post-late")
"""Task ids. An agent waits for `inner`. The last two are batches of letters, held by the paused limit `mail`."""

ERASED_ADDRESS = "1 Quince Lane"
"""Personal data of `customer/ann`, who is erased."""


class Office(Studio):
    """A running `office.py`: in folder mode, in database mode, or as a cluster with coordinators."""

    command_timeout = 240

    @property
    def adapter_kinds(self) -> tuple[str, ...]:
        return ("graph", "typed", "sdk") if (self.world / "frameworks").exists() else ()

    def start(self) -> None:
        if self.coordinators:
            self.start_coordinators()
            self.start_participants("p1", "p2")
            assert until(lambda: self._active_hosts() >= 2), "p1 and p2 did not both receive shards"
        elif self.location[0] == "--database":
            # One worker only, because workers on a busy machine may replace each other and repeat steps.
            self.start_participants("p1")
        else:
            self.start_participants("alone")

    def _active_hosts(self) -> int:
        participants = self.cli("participants")["participants"]
        return sum(1 for host in participants if host["shards"] and host["state"] == "member" and host["up"])

    def logs(self) -> str:
        """Return the end of each running process's log, participants first."""
        return "\n".join(f"{process}: {self.log(process)[-600:]}" for process in sorted(self.running, reverse=True))

    def task(self, method: str, *task_ids: str) -> list[Any]:
        """Call a method of each task's handle. A status is returned as [state, finished, labels]."""
        return self.request_all("task", *(("", method, {}, task_id) for task_id in task_ids))

    def wait_for_tasks(self, *task_ids: str) -> list[str]:
        """Wait until the tasks finish, and return their states."""
        statuses = self.task("wait", *task_ids)
        assert all(isinstance(status, list) for status in statuses), f"waiting for {task_ids}: {statuses}"
        return [status[0] for status in statuses]

    def sales(self, numbers: range) -> list[Any]:
        """Make one call with an idempotency key per number, and return the replies. Every tenth is long."""
        requests = []
        for number in numbers:
            key = f"s{number}"
            repetitions = 1 if number % 10 else 2000
            requests.append((f"till/{number % TILLS}", "Job", {"id": key, "count": repetitions}, key))
        return [abbreviate(reply) for reply in self.request_all("call", *requests)]

    def scans(self, numbers: range) -> list[Any]:
        """Request keyed steps in new messages, and return the digests of their 400 kB results."""
        return [self.request("call", "customer/bob", "Job", id=f"scan {number}", count=50_000) for number in numbers]

    def limits(self) -> dict[str, Any]:
        """Return [concurrency, rate, tokens, per, fair_by, paused] for each limit."""
        limits = {}
        for limit in self.cli("limits", "list")["limits"]:
            quota = [limit["quota"][key] for key in ("concurrency", "rate", "tokens")]
            limits[limit["limit"]] = [*quota, limit["per"], limit["fair_by"], limit["paused"]]
        return limits

    def say_as(self, user: str, kind: str, text: str, method: str = "call") -> Any:
        """Send text to the conversation `KIND/ann`, with the user's name as a setting."""
        key = f"{kind} {text}"
        return self.request(method, f"{kind}/ann", "SayWith", key, text=f"{kind}: {text}", settings={"user": user})

    def chat(self, kind: str, message_id: str, text: str, *files: object) -> Any:
        """Post to the chat endpoint, and return the history as [id, text, *files]. Reusing an id edits a message."""
        parts = [{"type": "text", "text": f"{kind}: {text}"}, *files]
        return self.request("browse", f"{kind}/web", id=message_id, role="user", parts=parts)
