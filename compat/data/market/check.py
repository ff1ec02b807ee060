"""Checks that this checkout reads and resumes the data that a release stored with its program `market.py`.

`record.py` shows how the data came about. The checks first restart the program with undeclared edits, which must hold
the turns that they affect. Then they restart it with the original code, and finish its work.
"""

import contextlib
import json
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from compat.data.market.driver import NAMES, TRIPS, Market
from compat.support.cli import run_json
from compat.support.fixtures import extract_archive
from compat.support.postgres import find_postgresql, load_dump, temporary_database
from compat.support.report import Report
from compat.support.waiting import poll

REJECTED = {"error": "Rejected"}
CANCELLED = {"error": "CallCancelled"}

DEPOSIT = 100
"""What each name has deposited."""

IN_OPEN_TURNS = -37
"""For each name, an open turn has paid 30, and an open workflow has lent 7."""


class MarketCheck:
    """The checks of one unpacked fixture. `expected` is its JSON file."""

    def __init__(self, report: Report, market: Market, expected: dict[str, Any], label: str) -> None:
        self.report = report
        self.market = market
        self.expected = expected
        self.label = label
        self.expected_effects: list[str] = list(expected["bank"])

    def run(self) -> None:
        """Run all checks."""
        market = self.market
        self._check_offline()

        (market.world / "mistaken").touch()
        market.start()
        self._check_restart()
        self._check_edited_code()
        market.stop()

        for switch in ("edited", "mistaken", "broken"):
            (market.world / switch).unlink()
        market.start()
        self._eventually(market.questions, self.expected["questions"], "the open questions keep their tokens")
        for name in NAMES:
            self._check_open_turns(name)
            self._check_sagas(name)
        self._check_all_work_is_done()

    def _equal(self, actual: object, expected: object, description: str) -> None:
        self.report.equal(actual, expected, f"{self.label}: {description}")

    def _eventually(self, read: Callable[[], object], expected: object, description: str) -> None:
        self._equal(poll(read, lambda actual: actual == expected), expected, description)

    def _check_offline(self) -> None:
        epoch = run_json("epoch", "verify", self.expected["savepoint"], "--offline", *self.market.location)
        verified = epoch.get("ok") and epoch["signature"] == "verified"
        self.report.check(verified, f"{self.label}: verify the savepoint", epoch)

    def _check_restart(self) -> None:
        market = self.market
        self._equal(market.cli("status")["incarnation"], self.expected["incarnation"], "there is no rollback")
        self._equal(market.gaps(), [], "there is no gap")
        self._equal(market.total(epoch="golden"), [DEPOSIT, IN_OPEN_TURNS, []], "the savepoint's total")
        self._eventually(market.total, [2 * DEPOSIT, 2 * IN_OPEN_TURNS, []], "the total has the log's open turns")

    def _check_edited_code(self) -> None:
        market = self.market
        for name in NAMES:
            for agent in (f"contract/{name}", f"quote/{name}-held", f"quote/{name}-accepted"):
                market.approve_as("boss", agent)
            self._check_sale(f"{name}-accepted")
            self._equal(market.result(f"quote/{name}-ended"), REJECTED, f"quote/{name}-ended stays ended")

        held = sorted(agent for name in NAMES for agent in (f"buyer/{name}", f"contract/{name}", f"quote/{name}-held"))
        self._eventually(market.held_agents, held, "held turns stay held, and the records reveal the other edits")
        failed = sorted(agent for name in NAMES for agent in (f"fussy/{name}", f"trip/{name}-stuck"))
        self._equal(sorted(market.failed_agents()), failed, "the dead letters")
        self._equal(market.effects, sorted(self.expected_effects), "the edited code has no other external effect")

    def _check_sale(self, quote: str) -> None:
        sale = f"sell {quote} to boss"
        result = self.market.result(f"quote/{quote}")
        self._equal(result, self.market.receipts().get(sale), f"quote/{quote} ends with its receipt")
        self.expected_effects.append(sale)

    def _check_open_turns(self, name: str) -> None:
        market = self.market
        receipts = market.receipts()
        for agent in (f"buyer/{name}", f"account/{name}"):
            answered = market.request("answer", agent, token=self.expected["questions"][agent])
            self._equal(answered, "TAKEN", f"{agent} takes its answer")

        (drawn,) = (effect for effect in self.expected["bank"] if effect.startswith(f"draw {name} "))
        bought = [receipts[effect] for effect in (drawn, f"left {name}", f"right {name}", f"mail {name}")]
        reply = market.request("call", f"buyer/{name}", "Job", f"buy {name}", id=name)
        self._equal(reply, bought, f"buyer/{name} replays its time, random values, steps and call")

        signed = [True, None, receipts[f"stamp {name}"], "boss"]
        self._equal(market.result(f"contract/{name}"), signed, f"contract/{name} replays its sends, patch and timeouts")
        self._check_sale(f"{name}-held")
        market.approve_as("boss", f"loan/{name}")
        self._equal(market.result(f"loan/{name}"), "boss", f"loan/{name}, which has sent money, ends")

    def _check_sagas(self, name: str) -> None:
        market = self.market
        market.workflow("cancel", f"trip/{name}-open")
        for agent in (f"trip/{name}-stuck", f"fussy/{name}"):
            market.cli("dead-letters", "retry", "--agent", agent)

        ends = market.workflow("result", *(f"trip/{name}-{trip}" for trip in TRIPS))
        self._equal(ends, [REJECTED, CANCELLED, REJECTED, CANCELLED], f"the {name} trips end as they began to")
        reply = market.request("call", f"desk/{name}", "Job", f"desk {name}", id=f"{name}-desk")
        self._equal(reply, REJECTED, f"the saga of desk/{name} ends")
        reply = market.request("call", f"fussy/{name}", "Job", f"fuss {name}", id=name)
        self._equal(reply, CANCELLED, f"the failed task of fussy/{name} stays cancelled")

        travellers = [f"{name}-{trip}" for trip in (*TRIPS, "desk")]
        budgets = market.read_states(*(f"budget/{traveller}" for traveller in travellers))
        self._equal(list(budgets.values()), [[5, -5]] * len(travellers), f"each {name} call is compensated once")
        self.expected_effects += [f"no room {name}-open", *(f"no car {traveller}" for traveller in travellers)]

    def _check_all_work_is_done(self) -> None:
        market = self.market
        self._equal(market.effects, sorted(self.expected_effects), "each effect and each compensation happens once")
        notes = [note for name in NAMES for note in (f"buys {name}", f"drafted {name}", f"terms {name}: thirty days")]
        self._equal(market.request("call", "diary/main"), sorted(notes), "each message is sent once")
        self._equal(market.outputs(), ["drafted logged", "drafted saved"], "each output is written once")
        self._eventually(market.total, [2 * DEPOSIT, 0, []], "the total at the end")
        self._equal(market.cli("steps", "list", "--in-doubt")["effects"], [], "no step is in doubt")
        self._equal(market.failed_agents(), [], "there is no dead letter")
        self._equal(market.held_agents(), [], "no turn is held")
        self._equal(market.cli("store", "check")["ok"], True, "the store is intact at the end")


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
        with Market(root / "market", data / "market.py", "turn") as market:
            try:
                MarketCheck(report, market, expected, label).run()
            except Exception as error:
                report.fail(f"{label}: {type(error).__name__}", f"{error}\n{market.logs()}")
