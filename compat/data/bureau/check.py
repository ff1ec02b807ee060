"""Checks that this checkout reads and resumes the data that a release stored with its program `bureau.py`.

`record.py` shows how the data came about. The checks restart the killed program and finish its workflows. Each one
lists the external effects that it should cause, and any other means that recorded work ran again.
"""

import json
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from compat.data.bureau.driver import Bureau
from compat.support.cli import run_json
from compat.support.fixtures import extract_archive
from compat.support.report import Report
from compat.support.waiting import poll

FAILING_STEPS = ("fly", "ring")
"""Their workflows have caught their errors, so they stay in doubt."""


class BureauCheck:
    """The checks of one unpacked fixture. `expected` is its JSON file."""

    def __init__(self, report: Report, bureau: Bureau, expected: dict[str, Any], label: str) -> None:
        self.report = report
        self.bureau = bureau
        self.expected = expected
        self.label = label
        self.expected_effects: list[str] = list(expected["bank"])

    def run(self) -> None:
        """Run all checks, on the workflows in an epoch (`saved`) and on those that only the log has (`logged`)."""
        self._check_offline()
        self._check_restart()
        for name in ("saved", "logged"):
            self._check_deadlines(name)
            self._check_final_error(name)
            self._check_handled_errors(name)
            self._check_children(name)
            self._check_closures(name)
        self._check_all_work_is_done()

    def _equal(self, actual: object, expected: object, description: str) -> None:
        self.report.equal(actual, expected, f"{self.label}: {description}")

    def _eventually(self, read: Callable[[], object], expected: object, description: str) -> None:
        self._equal(poll(read, lambda actual: actual == expected), expected, description)

    def _check_offline(self) -> None:
        savepoint = run_json("epoch", "verify", self.expected["savepoint"], "--offline", *self.bureau.location)
        verified = savepoint.get("ok") and savepoint["signature"] == "verified"
        self.report.check(verified, f"{self.label}: verify the savepoint", savepoint)

    def _check_restart(self) -> None:
        bureau = self.bureau
        (bureau.world / "broken").unlink()
        bureau.start()
        self._eventually(bureau.questions, self.expected["questions"], "the open questions and their ids")
        self._equal(bureau.cli("status")["incarnation"], self.expected["incarnation"], "there is no rollback")
        self._equal(bureau.gaps(), [], "there is no gap")

    def _check_deadlines(self, name: str) -> None:
        bureau = self.bureau
        if time.time() <= self.expected["due_at"]:
            self.report.skip(f"{self.label}: the deadlines of {name}", "this machine's clock has not reached them")
            return
        self._equal(bureau.result(f"offer/{name}"), "expired", f"the deadline of offer/{name} has passed meanwhile")
        self._equal(bureau.result(f"caller/{name}"), "given up", f"the attempts of caller/{name} run out")
        self._equal(bureau.effects.count(f"ring {name}"), 2, f"the first attempt of caller/{name} still counts")

    def _check_final_error(self, name: str) -> None:
        bureau = self.bureau
        saga = f"saga/{name}"
        self._equal(bureau.request("run", saga, "status"), "failed", f"the state of {saga}")
        self._equal(bureau.request("run", saga, "retry_failed"), {"error": "Refused"}, f"the error of {saga} is final")
        self._equal(bureau.request("run", saga, "retry_failed", confirm=True), 1, f"a confirmation retries {saga}")
        self._equal(bureau.result(saga), "flown", f"the result of {saga}")
        self.expected_effects.append(f"fly {name}")

    def _check_handled_errors(self, name: str) -> None:
        bureau = self.bureau
        detour = f"detour/{name}"
        bureau.approve_as("boss", detour)
        # The clerk's approval came first, and `where=` has passed over it.
        outcomes = [bureau.receipts()[f"train {name}"], "timeout", "boss", "clerk"]
        self._equal(bureau.result(detour), outcomes, f"{detour} keeps its error, its timeout and an unread message")

    def _check_children(self, name: str) -> None:
        bureau = self.bureau
        parent = f"parent/{name}"
        receipt = bureau.receipts()[f"ship {name}-done"]
        bureau.approve_as("boss", parent)
        # It cancels one child before the kill, one after it, and one that is already done.
        self._equal(bureau.result(parent), [True, True, False, receipt], f"{parent} cancels its children")
        self.expected_effects += [f"unpack {name}-started", f"unpack {name}-called"]

        child = f"child/{name}-done"
        self._equal(bureau.request("run", child, "late_messages"), [{"by": "clerk"}], f"the late message of {child}")
        self._equal(bureau.request("start", child, waits=False), child, f"an equal start of {child} is accepted")
        self._equal(bureau.result(child), receipt, f"{child} keeps its result")

    def _check_closures(self, name: str) -> None:
        bureau = self.bureau
        payroll = f"payroll/{name}"
        answer = bureau.request("answer", payroll, token=self.expected["questions"][payroll])
        self._equal(answer, "TAKEN", f"the answer for {payroll} is accepted")
        receipts = [bureau.receipts()[f"{effect} {name}"] for effect in ("ann", "bob", "audit")]
        # The result ends with the answer, and with the member of an Avro union that a step has returned.
        self._equal(bureau.result(payroll), [*receipts, True, "Refunded"], f"each step of {payroll} finds its record")

    def _check_all_work_is_done(self) -> None:
        bureau = self.bureau
        expected = _without_rings(self.expected_effects)
        self._eventually(lambda: _without_rings(bureau.effects), expected, "each external effect happens once")
        in_doubt = bureau.cli("steps", "list", "--in-doubt")["effects"]
        self._equal([step for step in in_doubt if step["name"] not in FAILING_STEPS], [], "no other step is in doubt")
        self._equal(bureau.failed_agents(), [], "there is no dead letter")
        self._equal(bureau.cli("store", "check")["ok"], True, "the store is intact at the end")


def _without_rings(effects: list[str]) -> list[str]:
    """Sort the effects, and leave out the attempts of `ring`, whose number depends on the clock."""
    return sorted(effect for effect in effects if not effect.startswith("ring"))


def check_fixture(report: Report, data: Path, name: str) -> None:
    """Check one fixture."""
    label = f"{data.name}/{name}"
    expected = json.loads((data / f"{name}.json").read_text())
    with tempfile.TemporaryDirectory(prefix="compat-") as temporary:
        root = Path(temporary)
        extract_archive(data / f"{name}.tar.xz", root)
        with Bureau(root / "bureau", data / "bureau.py", "turn") as bureau:
            try:
                BureauCheck(report, bureau, expected, label).run()
            except Exception as error:
                report.fail(f"{label}: {type(error).__name__}", f"{error}\n{bureau.logs()}")
