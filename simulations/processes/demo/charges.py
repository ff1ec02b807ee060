"""Starts the demo's external bank as a child process, and compares its ledger with the cluster's last cut."""

from __future__ import annotations

import asyncio
import json
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING

from protocol.offline.reader import EpochReader
from simulations.processes.demo import children, summary
from simulations.processes.demo.agents import CASHIER, price
from simulations.processes.demo.cluster import ClusterFailed
from simulations.processes.demo.outside import audit, payouts_beside, read_ledger
from simulations.processes.demo.wallet import WALLET

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from protocol.ports import ObjectStore
    from simulations.processes.demo.outside import Audit, Charge

ANSWER_MS = 40
"""Time from a charge to its answer. It is long enough for killing a client that has no answer yet."""
START_SECONDS = 30.0
CHARGE_WAIT_SECONDS = 15.0
POLL_SECONDS = 0.001
SHOWN_MAX = 5


@dataclass(frozen=True)
class BankProcess:
    """The running bank."""

    child: children.Child
    url: str
    ledger: Path

    def charges(self) -> list[Charge]:
        """The bank's ledger so far."""
        return read_ledger(self.ledger) if self.ledger.exists() else []

    def payouts(self) -> list[Charge]:
        """The wallets' ledger so far."""
        return read_ledger(payouts_beside(self.ledger))

    async def wait_charge(self) -> Charge:
        """Wait for the next charge, returning after it is recorded but before the bank has replied.

        Raises:
            ClusterFailed: The bank makes no charge.
        """
        loop = asyncio.get_running_loop()
        before = self._size()
        deadline = loop.time() + CHARGE_WAIT_SECONDS
        while loop.time() < deadline:
            await asyncio.sleep(POLL_SECONDS)
            if self._size() > before:
                return self.charges()[-1]
        raise ClusterFailed(f"no order was charged within {CHARGE_WAIT_SECONDS:.0f} s")

    def _size(self) -> int:
        return self.ledger.stat().st_size if self.ledger.exists() else 0


async def start_bank(folder: Path, host: str = "127.0.0.1") -> BankProcess:
    """Start the bank. Its ledger is ``bank.jsonl`` in `folder`.

    Raises:
        ClusterFailed: The bank did not start.
    """
    ledger = folder / "bank.jsonl"
    child = await children.start(
        "bank",
        [sys.executable, "-m", "simulations.processes.demo.outside", str(ledger), str(ANSWER_MS), host],
        log=folder / "logs" / "bank.log",
    )
    try:
        line = await asyncio.wait_for(child.read_line(), START_SECONDS)
        url = str(json.loads(line)["url"])
    except TimeoutError, ValueError, KeyError:
        await child.stop()
        raise ClusterFailed(f"the bank did not start; the end of {child.log}:\n{child.last_lines()}") from None
    return BankProcess(child, url, ledger)


def paid_orders(store: ObjectStore, epoch: int) -> dict[int, str]:
    """Order -> receipt, from one cut."""
    reader = EpochReader(store, summary.read_manifest(store, epoch))
    paid = summary.fields(reader, CASHIER).get("paid", {})
    return {int(number): str(receipt) for number, receipt in paid.items()}


def booked_payouts(store: ObjectStore, epoch: int) -> list[str]:
    """The wallet's payouts in one cut, in order."""
    reader = EpochReader(store, summary.read_manifest(store, epoch))
    payouts = summary.fields(reader, WALLET).get("payouts", {})
    return [payouts[number] for number in sorted(payouts)]


def audit_orders(charges: Sequence[Charge], paid: dict[int, str]) -> tuple[Audit, list[str]]:
    """Compare the bank's ledger with a cut.

    Args:
        charges: The whole ledger.
        paid: Order -> receipt, from the cut.

    Returns:
        Orders that were charged more than once or never, and other differences, in sentences.
    """
    report = audit(charges, (f"order-{number}" for number in paid))
    by_order = {charge.order: charge for charge in charges}
    problems = []
    if report.duplicated:
        problems.append(f"charged more than once: {some(report.duplicated)}")
    if report.lost:
        problems.append(f"never charged, and counted as paid: {some(report.lost)}")
    for number, receipt in sorted(paid.items()):
        charge = by_order.get(f"order-{number}")
        if charge is None or charge.order in report.duplicated:
            continue
        if charge.receipt != receipt:
            problems.append(f"order-{number} has receipt {receipt}; the bank's is {charge.receipt}")
        if charge.cents != price(number):
            problems.append(f"order-{number} was charged {charge.cents} cents; its price is {price(number)}")
    return report, problems


def some(orders: Sequence[str]) -> str:
    """Format the first few orders for an error message."""
    more = f" and {len(orders) - SHOWN_MAX} more" if len(orders) > SHOWN_MAX else ""
    return f"{', '.join(orders[:SHOWN_MAX])}{more}"
