"""Records a new release's data fixtures by running its sample program `agency.py`.

Most features are used both before and after the last epoch, so that a fixture covers the store and the logs.
"""

import contextlib
import json
import shutil
import signal
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from compat.data.agency.driver import Agency
from compat.support.fixtures import TEN_YEARS, write_fixture
from compat.support.postgres import dump_database, find_postgresql, temporary_database
from compat.support.waiting import until

FIXTURES = ("agency-folder.killed", "agency-database.killed")

STARTED_CLAIMS = 11

IDLE_SECONDS = 6
"""Longer than a waiting turn stays in memory."""


class AgencyWorkload:
    """Produces the data of one fixture, and collects the values that `check.py` expects."""

    def __init__(self, agency: Agency) -> None:
        self.agency = agency
        self.expected: dict[str, Any] = {}

    def run(self) -> dict[str, Any]:
        """Run unpatched code, deploy the patch, and kill the program in mid-work. Return the expected values."""
        agency = self.agency
        self._run_unpatched_code()
        (agency.world / "unpatched").unlink()
        agency.start()
        self._open_turns({"shop/new": "new", "courier/saved": "saved", "renter/ann": "flat", "trip/ann": "trip"})
        self._start_workflows()
        self._feed_sources()
        agency.cli("limits", "set", "exports", "--tenant", "south", "--rate", "4/3650d")
        time.sleep(IDLE_SECONDS)
        self.expected["savepoint"] = agency.epoch("--name", "golden")["epoch"]
        self._cancel_work()
        agency.epoch()

        self._work_after_last_epoch()
        self._interrupt_transactions()
        self._record_final_state()
        agency.stop(signal.SIGKILL)
        agency.publish("orders.1", "bob offline")
        if agency.has_inbox:
            agency.enqueue("offline")
        self._validate()
        return {**self.expected, "bank": agency.effects, "events": agency.outputs()}

    def _wait(self, condition: Callable[[], object]) -> None:
        assert until(condition), self.agency.logs()

    def _wait_for_effects(self, *effects: str) -> None:
        self._wait(lambda: set(effects) <= set(self.agency.effects))

    def _open_turns(self, jobs: dict[str, str]) -> None:
        """Give each agent its job, and wait until all have asked a question."""
        self.agency.ingest(*((agent, "Job", {"id": job}, job) for agent, job in jobs.items()))
        self._wait(lambda: jobs.keys() <= self.agency.questions().keys())

    def _start_claims(self, *names: str, tenant: str = "north") -> None:
        for name in names:
            agent = f"claim/{name}"
            assert self.agency.request("start", agent, id=name, tenant=tenant) == agent
            self.agency.send_note(agent, "first")
            self._wait_for_effects(f"check {name}")

    def _deliver_letter(self, text: str) -> None:
        if self.agency.has_inbox:
            self.agency.enqueue(text)
            self._wait(lambda: text in self.agency.request("call", "diary/letters"))

    def _run_unpatched_code(self) -> None:
        agency = self.agency
        agency.world.mkdir()
        for switch in ("hang", "broken", "unpatched"):
            (agency.world / switch).touch()
        for split in ("orders.0", "orders.1", "meters.0"):
            (agency.world / split).touch()
        agency.start()
        agency.cli("policy", "set", "--kind", "manual", "--pause", "0s", "--keep-last", 3, "--keep-history", TEN_YEARS)
        assert agency.request("entries", "") == []  # This also creates the application's table.
        self._open_turns({"shop/old": "old"})
        assert agency.spend("call", "north-0", "south-0", "south-1", "essay-0") == [None] * 4
        agency.stop()

    def _start_workflows(self) -> None:
        agency = self.agency
        self._start_claims("done", "moon", "fails", "asleep", "late", "paused")
        self._start_claims("gone-0", "gone-1", tenant="west")
        agency.request("start", "family/main", id="family")
        agency.request("start", "entry/done", id="done")
        agency.approve("claim/done")
        agency.send_note("claim/asleep", "second")
        agency.send_note("claim/early", "first")  # Only the check starts this workflow.
        self._wait_for_effects("pay done", "check inner", "check child")
        self._wait(lambda: agency.workflow("status", "entry/done", "claim/paused") == ["waiting"] * 2)
        agency.workflow("pause", "claim/paused")

    def _feed_sources(self) -> None:
        agency = self.agency
        agency.publish("orders.0", "ann tea", "eve smudge", "ann milk")
        agency.publish("orders.1", "bob salt")
        agency.publish("meters.0", "meter r0", "meter r1", "meter r2")
        self._deliver_letter("saved")
        self._wait_for_effects("deliver milk", "deliver salt", "meter r2")

    def _cancel_work(self) -> None:
        agency = self.agency
        assert agency.request("cancel", "", tenant="west") == ["claim/gone-0", "claim/gone-1"]
        agency.cli("task", "cancel", "trip")
        self._wait(lambda: "cashier/main" in agency.questions())
        agency.workflow("wait", "claim/gone-0", "claim/gone-1")

    def _work_after_last_epoch(self) -> None:
        # Nothing from here on may ask for a workflow's status, because that takes an epoch.
        agency = self.agency
        self._open_turns({"shop/newest": "newest", "courier/logged": "logged"})
        self._start_claims("logged")
        agency.send_note("claim/logged", "second")
        assert agency.spend("call", "north-1", "south-2", "essay-1") == [None] * 3
        agency.publish("orders.0", "ann cake")
        agency.publish("orders.1", "bob hangs", "bob behind")
        agency.publish("meters.0", "meter r3", "meter r4", "meter r5")
        self._deliver_letter("logged")
        self._wait_for_effects("deliver hangs", "meter r5")
        self._wait(lambda: "sold cake" in agency.outputs())

    def _interrupt_transactions(self) -> None:
        agency = self.agency
        agency.request("start", "entry/committed", id="committed")
        self._wait_for_effects("hangs after its commit")
        # Read the rows now, because the next transaction keeps SQLite's write lock.
        self.expected["entries"] = agency.request("entries", "")
        agency.request("start", "entry/open", id="open")
        self._wait_for_effects("hangs before its commit")

    def _record_final_state(self) -> None:
        agency = self.agency
        self.expected |= {
            "incarnation": agency.cli("status")["incarnation"],
            "questions": agency.questions(),
            "waiting": agency.request("waiting", "claim"),
            "sent": agency.request("call", "diary/claims"),
        }

    def _validate(self) -> None:
        """Reject a recording that would not test what it is meant to."""
        agency = self.agency
        assert "error" not in json.dumps(self.expected), self.expected
        assert len(self.expected["sent"]) == 2 * STARTED_CLAIMS, "each claim should have sent two messages"
        assert "r3" not in json.dumps(agency.state("account/meter")), "an epoch has what only the log should have"
        assert len(set(agency.effects)) == len(agency.effects), "a step ran twice; record on a less busy machine"


def record_fixture(target: Path, name: str) -> None:
    """Write the fixture `name` into the release's data folder `target`."""
    with tempfile.TemporaryDirectory(prefix="cleancut-") as temporary, contextlib.ExitStack() as stack:
        root = Path(temporary)
        programs = find_postgresql()
        if "database" in name:
            assert programs is not None, "PostgreSQL is missing"
            (root / "database.url").write_text(stack.enter_context(temporary_database(programs)))
        # Run a copy, so that the checkout's path does not end up in the fixture.
        with Agency(root / "agency", Path(shutil.copy(target / "agency.py", root)), "turn") as agency:
            expected = AgencyWorkload(agency).run()
        parts = ["agency", "world"]
        if "database" in name:
            assert programs is not None
            (root / "database.sql").write_text(dump_database(programs, (root / "database.url").read_text()))
            # The worker's local folder is left out, as if its disk were lost.
            parts = ["world", "database.sql"]
        write_fixture(target, name, [root / part for part in parts], expected)
