"""Checks that this checkout reads and resumes the data that a release stored with its program `office.py`.

`record.py` shows how the data came about. The checks restart the killed program and finish its work. Each one lists
the external effects that it should cause, and any other effect means that a recorded step ran again.
"""

import contextlib
import json
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any

from compat.data.office.driver import ERASED_ADDRESS, LETTERS_PER_BATCH, TASKS, TILLS, Office
from compat.support.cli import run_json
from compat.support.fixtures import extract_archive
from compat.support.network import renew_certificates, take_free_ports
from compat.support.postgres import find_postgresql, load_dump, temporary_database
from compat.support.report import Report
from compat.support.waiting import poll


class OfficeCheck:
    """The checks of one unpacked fixture. `expected` is its JSON file."""

    def __init__(self, report: Report, office: Office, expected: dict[str, Any], label: str) -> None:
        self.report = report
        self.office = office
        self.expected = expected
        self.label = label
        self.expected_effects: list[str] = list(expected["bank"])

    def run(self) -> None:
        """Run all checks. Each continues from the state that the previous one left."""
        self._check_offline()
        self._check_restart()
        self._check_stored_results()
        self._check_erasure()
        self._check_tasks()
        self._check_paused_work()
        self._check_workspaces()
        if self.office.adapter_kinds:
            self._check_conversations()
        if self.office.coordinators:
            self._check_drained_turn()
        self._check_preserved_fields()
        self._check_garbage_collection()
        self._check_effects()

    def _equal(self, actual: object, expected: object, description: str) -> None:
        self.report.equal(actual, expected, f"{self.label}: {description}")

    def _answer(self, agent: str) -> None:
        result = self.office.request("answer", agent, token=self.expected["questions"][agent])
        self._equal(result, "TAKEN", f"the answer for {agent} is accepted")

    def _check_offline(self) -> None:
        options = ("--offline", *self.office.location)
        store = run_json("store", "check", *options)
        self.report.check(store.get("ok"), f"{self.label}: store check", store)
        savepoint = run_json("epoch", "verify", self.expected["savepoint"], *options)
        verified = savepoint.get("ok") and savepoint["signature"] == "verified"
        self.report.check(verified, f"{self.label}: verify the savepoint", savepoint)

    def _check_restart(self) -> None:
        office = self.office
        for switch in ("hang", "broken"):
            (office.world / switch).unlink()
        office.start()
        questions = poll(office.questions, lambda listed: listed == self.expected["questions"])
        self._equal(questions, self.expected["questions"], "the open questions and their ids")
        self._equal(office.cli("status")["incarnation"], self.expected["incarnation"], "there is no rollback")
        self._equal(office.gaps(), [], "there is no gap")

    def _check_stored_results(self) -> None:
        office = self.office
        sales = self.expected["sales"]
        self._equal(office.sales(range(len(sales))), sales, "repeated calls get their stored replies")
        self._equal(office.job("till/0", "moon"), {"error": "Rejected"}, "a repeated call gets its stored rejection")
        reply = office.request("call", "till/1", "Job", "s1", id="other")
        self._equal(reply, {"error": "Refused"}, "an old idempotency key with a different message is refused")
        self._equal(office.job("till/0", "new"), f"new is sale {len(sales[::TILLS]) + 1};", "no sale counted twice")
        scans = self.expected["scans"]
        self._equal(office.scans(range(len(scans))), scans, "keyed steps return their large stored results")

    def _check_erasure(self) -> None:
        office = self.office
        agent = "customer/ann"
        duplicate = office.request("ingest", agent, "Job", "address", id=ERASED_ADDRESS)
        self._equal(duplicate, True, "erased input is still deduplicated")
        steps = run_json("steps", "list", "--agent", agent, *office.location)
        history = run_json("agent", "history", agent, *office.location)
        erased = steps.get("effects") and ERASED_ADDRESS not in json.dumps([steps, history])
        self.report.check(erased, f"{self.label}: an erased agent stays erased", [steps, history])
        self._equal(office.request("call", agent, "Job", id=ERASED_ADDRESS), "erased", "an erased step does not rerun")

    def _check_tasks(self) -> None:
        office = self.office
        statuses = dict(zip(TASKS, office.task("status", *TASKS), strict=True))
        self._equal(statuses, self.expected["tasks"], "the states and labels of tasks")
        # The paused task gets its answer now, so that it has time to run if its pause was lost.
        for agent in ("document/paused-1", "document/inner-0", "cleaner/main"):
            self._answer(agent)
        self._equal(office.job("dispatcher/main", "dispatch"), "done", "an agent that waited for a task continues")
        self._equal(office.task("retry_failed", "failed"), [1], "a failed task is retried")
        self._equal(office.wait_for_tasks("failed", "cancelled"), ["done", "cancelled"], "tasks finish")
        self.expected_effects += ["publish inner-0", "publish failed-0", "shred cancelled-0"]

    def _check_paused_work(self) -> None:
        office = self.office
        self._equal(office.limits(), self.expected["limits"], "an operator's changes to limits")
        premature = [effect for effect in office.effects if effect.startswith(("publish paused", "mail post"))]
        self._equal(premature, [], "the task and the limit are still paused")
        office.task("resume", "paused")
        office.cli("limits", "resume", "mail")
        self._equal(office.wait_for_tasks("paused", "post", "post-late"), ["done"] * 3, "resumed work finishes")
        office.cli("limits", "set", "model", "--reset")
        self._equal(office.limits()["model"][:2], [4, None], "a reset limit has the concurrency and rate in the code")
        self.expected_effects += ["publish paused-0", "publish paused-1"]
        for batch in ("post", "post-late"):
            self.expected_effects += [f"mail {batch}-{number}" for number in range(LETTERS_PER_BATCH)]

    def _check_workspaces(self) -> None:
        # Undo and redo return the conflicting paths. Agents prefix a file's text with "private" if its mode is 0600.
        office = self.office
        request = office.request
        files = self.expected["files"]
        self._equal(office.read_states(*files), files, "files, permissions and a git repository")
        self._equal(request("undo", "coder/git", before="v2"), [], "undoing a commit has no conflict")
        self._equal(request("call", "coder/git"), self.expected["first commit"], "undo reverts a commit")
        self._equal(request("redo", "coder/git"), [], "redoing a commit has no conflict")
        self._equal(request("call", "coder/git"), files["coder/git"], "redo restores a commit")
        for kind in ("coder", "partner"):
            agent = f"{kind}/ann"
            edited = f"{kind}1.txt"
            self._equal(request("undo", agent, before=f"{kind}1"), [edited], f"a person's edit conflicts at {agent}")
            kept = {edited: "private person", "own.txt": "person"}
            self._equal(request("call", agent), kept, f"undo keeps a person's edits at {agent}")
        self._equal(office.job("coder/bob", "buy2"), self.expected["receipt"], "an undone payment is not repeated")
        office.job("coder/cut", "hangs")
        written_once = {"plan.txt": "hangs;", "hangs.txt": "private hangs;"}
        self._equal(request("call", "coder/cut"), written_once, "an interrupted step writes its files once")
        self.expected_effects += ["edit buy2", "edit hangs"]

    def _check_conversations(self) -> None:
        office = self.office
        for kind in office.adapter_kinds:
            agent = f"{kind}/ann"
            self._answer(agent)
            reply = office.say_as("ann", kind, "refund")
            self._equal(reply, "ann | refunded {7}", f"the settings and the context of {agent}")
            items = self.expected["transcripts"][kind]
            self._equal(office.request("follow", agent)[: len(items)], items, f"the transcript of {agent}, with ids")

            chat = self.expected["chats"][kind]
            self._equal(office.request("browse", f"{kind}/web"), chat, f"the chat of {kind}, with its file")
            edited = office.chat(kind, "m2", "lemon")
            self._equal(edited[:2], chat[:2], f"an edit keeps the first exchange of {kind}")
            texts = [message[1] for message in edited[2:]]
            self._equal(texts, [f"{kind}: lemon", "tea | lemon"], f"an edit replaces the second exchange of {kind}")
            self.expected_effects += [f"refund {kind}", f"model {kind}: refund 2", f"model {kind}: lemon 0"]
        self._equal(office.say("flaky/ann", "booked?"), "booked?", "a rejected call is retried with the same key")

    def _check_drained_turn(self) -> None:
        self.office.start_participants("p3")
        last_lap = 1 + sum(effect.startswith("lap") for effect in self.expected["bank"])
        self._equal(self.office.job("runner/main", "run"), last_lap, "a turn that a drain suspended continues")
        self.expected_effects.append(f"lap {last_lap}")

    def _check_preserved_fields(self) -> None:
        """Change a record with the code that lacks some of its fields, then deploy the code that has them."""
        office = self.office
        office.job("profile/ann", "again")
        office.stop()
        (office.world / "newer").touch()
        office.start()
        profiles = {"profile/ann": ["ann", ["ann early again", 3]], "profile/bob": ["bob", ["bob late", 3]]}
        self._equal(office.read_states(*profiles), profiles, "older code preserves unknown fields")

    def _check_garbage_collection(self) -> None:
        office = self.office
        office.epoch()
        office.cli("store", "gc", "--thorough")
        sales = self.expected["sales"]
        self._equal(office.sales(range(len(sales))), sales, "replies survive a restart and garbage collection")
        self._equal(office.cli("store", "check")["ok"], True, "the store is intact at the end")

    def _check_effects(self) -> None:
        actual = Counter(self.office.effects)
        expected = Counter(self.expected_effects)
        self._equal(dict(actual - expected), {}, "no external effect is repeated or unexpected")
        self._equal(dict(expected - actual), {}, "no external effect is missing")


def check_fixture(report: Report, data: Path, name: str) -> None:
    """Check one fixture. A database dump is checked as an in-place upgrade."""
    label = f"{data.name}/{name}"
    expected = json.loads((data / f"{name}.json").read_text())
    with tempfile.TemporaryDirectory(prefix="compat-") as temporary, contextlib.ExitStack() as stack:
        root = Path(temporary)
        has_attributes = extract_archive(data / f"{name}.tar.xz", root)
        if not has_attributes:
            report.skip(label, "set TMPDIR to a folder on a file system with extended attributes")
            return
        office = Office(root / "office", data / "office.py", "turn")
        if (dump := root / "database.sql").exists():
            if (programs := find_postgresql()) is None:
                report.skip(label, "install PostgreSQL; there is no initdb on PATH or in /usr/lib/postgresql")
                return
            url = stack.enter_context(temporary_database(programs))
            (root / "database.url").write_text(url)
            load_dump(url, dump, in_place=True)
        elif office.coordinators:
            take_free_ports(office.folder)
            renew_certificates(office.folder, expected)
        with office:
            try:
                OfficeCheck(report, office, expected, label).run()
            except Exception as error:
                report.fail(f"{label}: {type(error).__name__}", f"{error}\n{office.logs()}")
