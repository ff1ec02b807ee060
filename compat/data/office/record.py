"""Records a new release's data fixtures by running its sample program `office.py`. It needs git.

Most features are used both before and after the last epoch, so that a fixture covers the store and the logs.
"""

import base64
import contextlib
import json
import shutil
import signal
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from compat.data.office.driver import ERASED_ADDRESS, LETTERS_PER_BATCH, TASKS, TILLS, Office
from compat.support.cli import run_checked
from compat.support.fixtures import TEN_YEARS, write_fixture
from compat.support.network import free_ports
from compat.support.postgres import dump_database, find_postgresql, temporary_database
from compat.support.waiting import TIMEOUT_SECONDS, until

FIXTURES = ("office-folder.killed", "office-database.killed", "office-cluster.killed")

PICTURE = {
    "type": "file",
    "mediaType": "image/png",
    "url": f"data:image/png;base64,{base64.b64encode(b'a picture').decode()}",
}


class OfficeWorkload:
    """Produces the data of one fixture, and collects the values that `check.py` expects."""

    def __init__(self, office: Office) -> None:
        self.office = office
        self.expected: dict[str, Any] = {}

    def run(self, *, frameworks: bool) -> dict[str, Any]:
        """Run newer code, roll back to older code, and kill it in mid-work. Return the expected values."""
        office = self.office
        self._run_newer_code()
        (office.world / "newer").unlink()
        if frameworks:
            (office.world / "frameworks").touch()
        office.start()
        self._erase_customer()
        if office.coordinators:
            self._drain_during_turn()
        self.expected["sales"] += office.sales(range(70, 100))
        office.job("profile/ann", "early")
        self._start_tasks()
        self._edit_workspaces()
        for kind in office.adapter_kinds:
            assert office.say_as("guest", kind, "hello") == "hello"
            office.chat(kind, "m1", "tea", PICTURE)
        self._start_batch("post", LETTERS_PER_BATCH)
        self.expected["savepoint"] = office.epoch("--name", "golden")["epoch"]
        office.task("cancel", "cancelled")
        self._wait_for_questions("cleaner/main")
        self._record_tasks(*TASKS[:-1])

        self._work_after_last_epoch()
        self._record_final_state()
        office.stop(signal.SIGKILL)
        self._validate()
        return {**self.expected, "bank": office.effects}

    def _wait(self, condition: Callable[[], object]) -> None:
        assert until(condition), self.office.logs()

    def _wait_for_questions(self, *agents: str) -> None:
        self._wait(lambda: set(agents) <= self.office.questions().keys())

    def _start_batch(self, task_id: str, size: int) -> None:
        reply = self.office.request("call", f"batch/{task_id}", "Job", task_id, id=task_id, count=size)
        assert reply is None, reply

    def _record_tasks(self, *task_ids: str) -> None:
        statuses = self.office.task("status", *task_ids)
        self.expected.setdefault("tasks", {}).update(zip(task_ids, statuses, strict=True))

    def _run_newer_code(self) -> None:
        office = self.office
        office.world.mkdir()
        for switch in ("hang", "broken", "newer"):
            (office.world / switch).touch()
        office.start()
        office.cli("policy", "set", "--kind", "manual", "--pause", "0s", "--keep-last", 3, "--keep-history", TEN_YEARS)
        if office.coordinators:
            office.cli("policy", "set", "--takeover-after", "0s")
        for name in ("ann", "bob"):
            assert office.request("call", f"profile/{name}", "Job", id=name, count=3) is None
        self.expected["sales"] = office.sales(range(70))
        self.expected["scans"] = office.scans(range(14))
        assert office.job("till/0", "moon") == {"error": "Rejected"}
        office.stop()

    def _erase_customer(self) -> None:
        office = self.office
        office.request("call", "customer/ann", "Job", "address", id=ERASED_ADDRESS)
        office.epoch()
        office.cli("agent", "forget", "customer/ann")
        erased = office.cli("agent", "erase", "customer/ann")
        assert erased["steps"] == 1, erased
        assert not erased["problems"], erased

    def _drain_during_turn(self) -> None:
        office = self.office
        office.start_participants("p3")
        office.ingest(("runner/main", "Job", {"id": "run"}, "run"))
        self._wait(lambda: "lap 2" in office.effects)
        office.running["p3"].terminate()
        assert office.running["p3"].wait(TIMEOUT_SECONDS) == 0

    def _start_tasks(self) -> None:
        office = self.office
        office.job("letter/first", "first")  # Uses the limit `mail` before it is paused.
        for task_id in ("done", "failed", "paused", "cancelled"):
            self._start_batch(task_id, 2)
        office.ingest(("dispatcher/main", "Job", {"id": "dispatch"}, "dispatch"))
        documents = ("inner-0", "paused-0", "paused-1", "cancelled-0", "cancelled-1")
        self._wait_for_questions(*(f"document/{name}" for name in documents))
        office.wait_for_tasks("done", "failed")
        office.task("pause", "paused")
        assert office.request("answer", "", token=office.questions()["document/paused-0"]) == "TAKEN"
        office.cli("limits", "pause", "mail")

    def _edit_workspaces(self) -> None:
        office = self.office
        office.job("coder/git", "v1")
        self.expected["first commit"] = office.request("call", "coder/git")
        self.expected["receipt"] = office.job("coder/bob", "buy1")
        assert office.request("undo", "coder/bob", before="buy1") == []
        for kind in ("coder", "partner"):
            office.job(f"{kind}/ann", f"{kind}1")
            # A person changes the agent's file and adds another, on whichever participant hosts the agent.
            (edited,) = office.folder.parent.glob(f"*/*/ann/{kind}1.txt")
            edited.write_text("person")
            edited.with_name("own.txt").write_text("person")

    def _work_after_last_epoch(self) -> None:
        office = self.office
        office.cli("limits", "set", "model", "--concurrency", 2, "--rate", "6000/m")
        self._start_batch("post-late", LETTERS_PER_BATCH)
        self.expected["sales"] += office.sales(range(100, 120))
        self.expected["scans"] += office.scans(range(14, 15))
        office.job("profile/bob", "late")
        office.job("coder/git", "v2")
        office.job("coder/ann", "coder2")
        office.job("partner/ann", "partner2")
        self.expected["chats"] = {}
        for kind in office.adapter_kinds:
            self.expected["chats"][kind] = office.chat(kind, "m2", "milk")
            office.say_as("ann", kind, "refund", method="ingest")
            self._wait_for_questions(f"{kind}/ann")
        if office.adapter_kinds:
            assert office.say("flaky/ann", "booked?") == {"error": "Rejected"}
        office.ingest(("coder/cut", "Job", {"id": "hangs"}, "hangs"))
        self._wait(lambda: "edit hangs" in office.effects)
        backlogs = {limit["limit"]: limit["use"]["backlog"] for limit in office.cli("limits", "list")["limits"]}
        assert backlogs["mail"] > LETTERS_PER_BATCH, backlogs

    def _record_final_state(self) -> None:
        office = self.office
        self._record_tasks("post-late")
        self.expected |= {
            "incarnation": office.cli("status")["incarnation"],
            "limits": office.limits(),
            "questions": office.questions(),
            "files": office.read_states("coder/git", "coder/ann", "partner/ann"),
            "transcripts": {kind: office.request("follow", f"{kind}/ann") for kind in office.adapter_kinds},
        }

    def _validate(self) -> None:
        """Reject a recording that would not test what it is meant to."""
        office = self.office
        assert "error" not in json.dumps(self.expected), self.expected
        sales_at_first_till = len(self.expected["sales"][::TILLS])
        assert office.state("till/0")["sales"] < sales_at_first_till, "an epoch has what only the log should have"
        assert len(set(office.effects)) == len(office.effects), "a step ran twice; record on a less busy machine"
        if office.location[0] == "--dir":
            assert any(office.folder.glob("local/*/log/archive.sqlite")), "no step is in the archive"


def create_cluster(folder: Path) -> None:
    """Write the keys and settings of three coordinators on free ports. The cluster has the name of its folder."""
    ports = free_ports(6)
    coordinators = ",".join(f"{name}=127.0.0.1:{ports.pop()}:{ports.pop()}" for name in ("c1", "c2", "c3"))
    run_checked("keys", "init", folder, "--coordinators", coordinators, "--cluster", folder.name)
    for file in folder.glob("c?.toml"):
        file.write_text(f'timing = "slow"\n{file.read_text()}\n[policy]\ndurability = "turn"\n')


def record_fixture(target: Path, name: str) -> None:
    """Write the fixture `name` into the release's data folder `target`."""
    with tempfile.TemporaryDirectory(prefix="cleancut-") as temporary, contextlib.ExitStack() as stack:
        root = Path(temporary)
        programs = find_postgresql()
        if "database" in name:
            assert programs is not None, "PostgreSQL is missing"
            (root / "database.url").write_text(stack.enter_context(temporary_database(programs)))
        elif "cluster" in name:
            create_cluster(root / "office")
        # Run a copy, so that the checkout's path does not end up in the fixture.
        with Office(root / "office", Path(shutil.copy(target / "office.py", root)), "turn") as office:
            expected = OfficeWorkload(office).run(frameworks="folder" in name)
        parts = ["office", "world", "alone", "p1", "p2"]
        if "database" in name:
            assert programs is not None
            (root / "database.sql").write_text(dump_database(programs, (root / "database.url").read_text()))
            # The worker's local folder is left out, as if its disk were lost.
            parts = ["world", "database.sql"]
        write_fixture(target, name, [root / part for part in parts if (root / part).exists()], expected)
