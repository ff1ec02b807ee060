"""Checks that this checkout reads and resumes the data that a release stored with its program `agency.py`.

`record.py` shows how the data came about. The checks restart the killed program and finish its work. Each one lists
the external effects and outputs that it should cause, and any other means that recorded work ran again.
"""

import contextlib
import json
import tempfile
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from compat.data.agency.driver import Agency
from compat.support.cli import run_json
from compat.support.fixtures import extract_archive
from compat.support.postgres import find_postgresql, load_dump, temporary_database
from compat.support.report import Report
from compat.support.waiting import poll

WAITING_CLAIMS = ("asleep", "late", "paused", "logged", "child", "inner")
"""The workflows of the kind `claim` that wait for their approval."""

ENTRIES = ("committed", "done", "open")
"""Workflows that were killed between a transaction's commit and its record, after both, and before both."""

COURIER_EFFECTS = ("charge house", "charge ann", "charge bob", "wrap", "post", "stamp", "sign")
"""Their steps are spelled as three methods, a closure, a partial, a `@once` function, and with `intent=`."""

ACCOUNTS = {
    "account/ann": ["tea 0 EUR", "milk 2 EUR", "cake 3 EUR", "jam 4 EUR"],
    "account/bob": ["salt 0 EUR", "hangs 1 EUR", "behind 2 EUR", "offline 3 EUR"],
    "account/meter": [f"r{number}" for number in range(7)],
}
"""The state after all records. An order shows its item, its offset, and the field that the newer schema adds."""


class AgencyCheck:
    """The checks of one unpacked fixture. `expected` is its JSON file."""

    def __init__(self, report: Report, agency: Agency, expected: dict[str, Any], label: str) -> None:
        self.report = report
        self.agency = agency
        self.expected = expected
        self.label = label
        self.expected_effects: list[str] = list(expected["bank"])
        self.expected_outputs: list[str] = list(expected["events"])

    def run(self) -> None:
        """Run all checks. Each continues from the state that the previous one left."""
        self._check_offline()
        self._check_restart()
        self._check_stored_workflows()
        self._check_workflows_finish()
        self._check_open_turns()
        self._check_transactions()
        self._check_budgets()
        self._check_sources()
        if self.agency.has_inbox:
            self._check_inbox()
        self._check_all_work_is_done()
        self._check_restore()

    def _equal(self, actual: object, expected: object, description: str) -> None:
        self.report.equal(actual, expected, f"{self.label}: {description}")

    def _eventually(self, read: Callable[[], object], expected: object, description: str) -> None:
        self._equal(poll(read, lambda actual: actual == expected), expected, description)

    def _check_offline(self) -> None:
        options = ("--offline", *self.agency.location)
        store = run_json("store", "check", *options)
        self.report.check(store.get("ok"), f"{self.label}: store check", store)
        savepoint = run_json("epoch", "verify", self.expected["savepoint"], *options)
        verified = savepoint.get("ok") and savepoint["signature"] == "verified"
        self.report.check(verified, f"{self.label}: verify the savepoint", savepoint)

    def _check_restart(self) -> None:
        agency = self.agency
        for switch in ("hang", "broken"):
            (agency.world / switch).unlink()
        (agency.world / "newer").touch()
        agency.start()
        self._eventually(agency.questions, self.expected["questions"], "the open questions and their ids")
        self._equal(agency.cli("status")["incarnation"], self.expected["incarnation"], "there is no rollback")
        self._equal(agency.gaps(), [], "there is no gap")

    def _check_claim(self, name: str, *later_notes: str) -> None:
        """A claim returns its job, tenant, first note, expired wait, receipt, later notes and approver."""
        (result,) = self.agency.workflow("result", f"claim/{name}")
        receipt = self.agency.receipts()[f"check {name}"]
        self._equal(result, [name, "north", "first", None, receipt, *later_notes, "ann"], f"the result of claim/{name}")

    def _check_stored_workflows(self) -> None:
        agency = self.agency
        statuses = agency.workflow("status", *(f"claim/{name}" for name in WAITING_CLAIMS))
        self._equal(statuses, ["waiting"] * len(WAITING_CLAIMS), "the statuses of waiting workflows")
        self._equal(agency.request("waiting", "claim"), self.expected["waiting"], "workflows are listed by status")
        self._check_claim("done")
        self._equal(agency.workflow("result", "claim/moon"), [{"error": "Rejected"}], "a stored rejection")
        cancelled = agency.workflow("result", "claim/gone-0", "claim/gone-1")
        self._equal(cancelled, [{"error": "CallCancelled"}] * 2, "stored cancellations")
        self._equal(agency.request("start", "claim/done", id="done"), "claim/done", "an equal start is accepted")
        self._equal(agency.request("start", "claim/asleep", id="other"), {"error": "Refused"}, "a name stays in use")
        self._equal(agency.send_note("claim/asleep", "second"), True, "a received message is still deduplicated")
        timers = agency.cli("timers", "list", "--agent", "leap_day/schedule")["timers"]
        self.report.check(timers, f"{self.label}: a workflow keeps its schedule")

    def _check_workflows_finish(self) -> None:
        agency = self.agency
        agency.workflow("retry_failed", "claim/fails")
        agency.request("start", "claim/early", id="early")  # Its first note was sent before the kill.
        self.expected_effects.append("check early")
        self.expected_outputs.append("opened early")
        for name in (*WAITING_CLAIMS, "fails", "early"):
            agency.approve(f"claim/{name}")
            self.expected_effects.append(f"pay {name}")
            self.expected_outputs.append(f"paid {name}")
        for name in ("asleep", "logged"):
            self._check_claim(name, "second")
        for name in ("late", "fails", "early"):
            self._check_claim(name)

        children = [
            ["family", tenant, "from the parent", None, agency.receipts()[f"check {name}"], "ann"]
            for name, tenant in (("inner", "north"), ("child", "south"))
        ]
        self._equal(agency.workflow("result", "family/main"), [children], "a parent gets its children's results")
        self._equal("pay paused" in agency.effects, False, "a paused workflow is still paused")
        agency.workflow("resume", "claim/paused")
        self._check_claim("paused")

        def recorded_sends() -> list[str]:
            return [text for text in agency.request("call", "diary/claims") if "early" not in text]

        self._eventually(recorded_sends, self.expected["sent"], "no send is repeated or lost")

    def _check_open_turns(self) -> None:
        agency = self.agency
        for agent, question in self.expected["questions"].items():
            self._equal(agency.request("answer", agent, token=question), "TAKEN", f"the answer for {agent} is accepted")
        self._equal(agency.job("shop/old", "old"), [False, False, True], "`patched` in a turn from before the edit")
        for name in ("new", "newest"):
            self._equal(agency.job(f"shop/{name}", name), [True] * 3, f"`patched` in the turn of shop/{name}")
        for name in ("saved", "logged"):
            receipts = [agency.receipts()[f"{effect} {name}"] for effect in COURIER_EFFECTS]
            self._equal(agency.job(f"courier/{name}", name), receipts, f"each step of courier/{name} finds its record")
        self._equal(agency.request("call", "diary/couriers"), ["logged", "saved"], "no call is sent again")
        self._equal(agency.job("renter/ann", "flat"), None, "a turn with a side effect before its commit finishes")
        self._eventually(lambda: "refund trip" in agency.effects, True, "the cleanup of a cancelled turn continues")
        self.expected_effects.append("refund trip")

    def _check_transactions(self) -> None:
        agency = self.agency
        rows = []
        for name in ENTRIES:
            agency.approve(f"entry/{name}")
            (receipt,) = agency.workflow("result", f"entry/{name}")
            rows.append([name, receipt])
        self._equal(agency.request("entries", ""), rows, "each transaction has one row, and returns its receipt")
        self._equal(rows[:2], self.expected["entries"], "committed transactions keep their rows")

    def _check_budgets(self) -> None:
        # North has used 2 of its 3 steps, and south 3 of the 4 that an operator has given it.
        # Essays have used 800 of 1000 model tokens, and each needs 400.
        agency = self.agency
        self._equal(agency.spend("call", "north-2", "south-3"), [None, None], "the rest of a budget can be used")
        over_budget = ("north-3", "south-4", "essay-2")
        agency.spend("ingest", *over_budget)
        self._eventually(agency.waiting_steps, {"exports": 2, "words": 1}, "steps over a budget wait")
        agency.epoch()
        premature = [effect for effect in agency.effects if effect.endswith(over_budget)]
        self._equal(premature, [], "steps over a budget do not run")
        agency.cli("limits", "set", "exports", "--rate", "9/3650d")
        agency.cli("limits", "set", "exports", "--tenant", "south", "--rate", "9/3650d")
        agency.cli("limits", "set", "words", "--tokens", "9000/3650d")
        self._equal(agency.spend("call", *over_budget), [None] * 3, "steps run once their budget is raised")
        self.expected_effects += [f"export {job}" for job in ("north-2", "north-3", "south-3", "south-4")]
        self.expected_effects.append("write essay-2")

    def _check_sources(self) -> None:
        agency = self.agency
        agency.publish("orders.0", "ann jam")
        agency.publish("meters.0", "meter r6")
        self._eventually(lambda: agency.read_states(*ACCOUNTS), ACCOUNTS, "sources continue, with a newer Avro schema")
        agency.cli("dead-letters", "retry", "--all")
        retried = ["smudge 1 EUR"]
        self._eventually(lambda: agency.request("call", "account/eve"), retried, "an unreadable record is retried")
        self.expected_effects.append("meter r6")
        # The delivery of `hangs` was interrupted. It is idempotent, so it runs again.
        for item in ("jam", "hangs", "behind", "offline", "smudge"):
            self.expected_effects.append(f"deliver {item}")
            self.expected_outputs.append(f"sold {item}")

    def _check_inbox(self) -> None:
        agency = self.agency
        for text in ("saved", "logged", "new"):  # The first two are duplicates.
            agency.enqueue(text)
        letters = ["logged", "new", "offline", "saved"]
        self._eventually(lambda: agency.request("call", "diary/letters"), letters, "each letter arrives once")

    def _check_all_work_is_done(self) -> None:
        agency = self.agency
        self._eventually(agency.outputs, sorted(self.expected_outputs), "each output is written once")
        self._equal(agency.cli("steps", "list", "--in-doubt")["effects"], [], "no step is in doubt")
        self._equal(agency.cli("dead-letters", "list")["dead_letters"], [], "there is no dead letter")
        self._check_effects("before the restore")

    def _check_restore(self) -> None:
        agency = self.agency
        agency.cli("epoch", "restore", self.expected["savepoint"], "--yes", "--allow-reordering")
        self._eventually(lambda: agency.read_states(*ACCOUNTS), ACCOUNTS, "a restore reads the sources again")
        self._check_effects("after the restore")
        self._equal(agency.cli("store", "check")["ok"], True, "the store is intact at the end")

    def _check_effects(self, when: str) -> None:
        actual = Counter(self.agency.effects)
        expected = Counter(self.expected_effects)
        self._equal(dict(actual - expected), {}, f"no external effect is repeated or unexpected {when}")
        self._equal(dict(expected - actual), {}, f"no external effect is missing {when}")


def check_fixture(report: Report, data: Path, name: str) -> None:
    """Check one fixture. A database dump is checked as an in-place upgrade."""
    label = f"{data.name}/{name}"
    expected = json.loads((data / f"{name}.json").read_text())
    with tempfile.TemporaryDirectory(prefix="compat-") as temporary, contextlib.ExitStack() as stack:
        root = Path(temporary)
        extract_archive(data / f"{name}.tar.xz", root)
        if (dump := root / "database.sql").exists():
            if (programs := find_postgresql()) is None:
                report.skip(label, "install PostgreSQL; there is no initdb on PATH or in /usr/lib/postgresql")
                return
            url = stack.enter_context(temporary_database(programs))
            (root / "database.url").write_text(url)
            load_dump(url, dump, in_place=True)
        with Agency(root / "agency", data / "agency.py", "turn") as agency:
            try:
                AgencyCheck(report, agency, expected, label).run()
            except Exception as error:
                report.fail(f"{label}: {type(error).__name__}", f"{error}\n{agency.logs()}")
