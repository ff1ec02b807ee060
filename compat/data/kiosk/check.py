"""Checks that this checkout reads and resumes the data that a release stored with its program `kiosk.py`.

`record.py` shows how the data came about. The checks restart the killed program, finish its work, and restore a
savepoint that has the former secret.
"""

import json
import tempfile
from pathlib import Path
from typing import Any

from compat.data.kiosk.driver import Kiosk
from compat.support.cli import run_json
from compat.support.fixtures import extract_archive
from compat.support.network import renew_certificates, take_free_ports
from compat.support.report import Report
from compat.support.waiting import poll

NAMES = ("saved", "logged")
"""The work that is in an epoch, and the work that only the log has."""

SHIPMENT_RESULT = [True, "clerk", "boss"]
"""The child has kept its random parcel id, and has received both approvals."""

TEN_YEARS_MS = 3650 * 86_400_000


class KioskCheck:
    """The checks of one unpacked fixture. `expected` is its JSON file."""

    def __init__(self, report: Report, kiosk: Kiosk, expected: dict[str, Any], label: str) -> None:
        self.report = report
        self.kiosk = kiosk
        self.expected = expected
        self.label = label
        self.expected_effects: list[str] = list(expected["bank"])

    def run(self) -> None:
        """Run all checks."""
        self._check_offline()
        self._check_restart()
        self._check_listings()
        (self.kiosk.world / "broken").unlink()
        self._check_removed_wait()
        for name in NAMES:
            self._check_open_work(name)
        self._check_all_work_is_done()
        self._check_restore()

    def _equal(self, actual: object, expected: object, description: str) -> None:
        self.report.equal(actual, expected, f"{self.label}: {description}")

    def _check_offline(self) -> None:
        for number in self.expected["kept"]:
            epoch = run_json("epoch", "verify", number, "--offline", *self.kiosk.location)
            verified = epoch.get("ok") and epoch["signature"] == "verified"
            self.report.check(verified, f"{self.label}: verify epoch {number}, of either secret", epoch)

    def _check_restart(self) -> None:
        kiosk = self.kiosk
        kiosk.start()
        self._equal(kiosk.cli("status")["incarnation"], self.expected["incarnation"], "there is no rollback")
        self._equal(kiosk.gaps(), [], "there is no gap")
        self._equal(kiosk.cli("policy", "show")["full_every_ms"], TEN_YEARS_MS, "the schedule of full epochs")

    def _check_listings(self) -> None:
        kiosk = self.kiosk
        audit = kiosk.cli("audit", "--limit", 1000)
        self._equal("customer/erased" in str(audit["entries"]), True, "the audit has an entry of the former secret")
        self._equal(audit["unverified"], [], "all entries of the audit verify")

        search = kiosk.cli("agent", "list", "--epoch", "golden", "--where", "country=NO", "--fields", "plan")
        plans = {row["agent"].partition("/")[2]: row["fields"]["plan"] for row in search["agents"]}
        expected_plans = {"ann": "free", "bob": "free", "done": "monthly", "saved": "yearly"}
        self._equal(plans, expected_plans, "a search of the savepoint leaves out an erased agent")

        renewals = {f"renewal/{name}": [{"of": name}, "in its year"] for name in NAMES}
        listed = poll(kiosk.open_renewals, lambda actual: actual == renewals)
        self._equal(listed, renewals, "open workflows are listed, also one that is older than the history")

    def _check_removed_wait(self) -> None:
        self.kiosk.approve_as("boss", "offer/saved")
        self._equal(self.kiosk.result("offer/saved"), "boss", "a wait does not get the timeout of a removed one")

    def _check_open_work(self, name: str) -> None:
        kiosk = self.kiosk
        self._equal(kiosk.withdrawals(name), [f"{name} ann", f"{name} bob"], f"nothing has passed account/{name}")

        for kind in ("order", "shipment"):
            kiosk.approve_as("clerk", f"{kind}/{name}-cancelled")
        for agent in (f"shipment/{name}-cancelled", f"shipment/{name}-continued", f"renewal/{name}"):
            kiosk.approve_as("boss", agent)
        for order in (f"order/{name}-cancelled", f"order/{name}-continued"):
            self._equal(kiosk.result(order), SHIPMENT_RESULT, f"the cancelled child of {order} continues")
        self.expected_effects.append(f"waits shipment/{name}-cancelled")
        self._equal(kiosk.result(f"renewal/{name}"), "boss", f"renewal/{name}, which an agent has started, ends")

    def _check_all_work_is_done(self) -> None:
        kiosk = self.kiosk
        self._equal(kiosk.effects, sorted(self.expected_effects), "each external effect happens once")
        self._equal(kiosk.cli("steps", "list", "--in-doubt")["effects"], [], "no step is in doubt")
        self._equal(kiosk.failed_agents(), [], "there is no dead letter")

    def _check_restore(self) -> None:
        kiosk = self.kiosk
        kiosk.cli("epoch", "restore", "golden", "--yes")
        self._equal(kiosk.withdrawals("saved"), ["saved ann", "saved bob"], "the savepoint's half-done turn ends")
        self._equal(kiosk.result("order/saved-continued"), SHIPMENT_RESULT, "the savepoint's continued child ends")
        self._equal(kiosk.effects, sorted(self.expected_effects), "the restore repeats no external effect")
        self._equal(kiosk.cli("store", "check")["ok"], True, "the store is intact at the end")


def check_fixture(report: Report, data: Path, name: str) -> None:
    """Check one fixture."""
    label = f"{data.name}/{name}"
    expected = json.loads((data / f"{name}.json").read_text())
    with tempfile.TemporaryDirectory(prefix="compat-") as temporary:
        root = Path(temporary)
        extract_archive(data / f"{name}.tar.xz", root)
        with Kiosk(root / "kiosk", data / "kiosk.py", "turn") as kiosk:
            try:
                if kiosk.coordinators:
                    take_free_ports(kiosk.folder)
                    renew_certificates(kiosk.folder, expected)
                KioskCheck(report, kiosk, expected, label).run()
            except Exception as error:
                report.fail(f"{label}: {type(error).__name__}", f"{error}\n{kiosk.logs()}")
