"""A shop of real workers, for tests that copy or restore its database."""

import subprocess
import sys
from collections import Counter

from participant.sinks.file import end_of
from tests.support.clusters.workers import Workers
from tests.support.programs.shop_program import TILLS, Order
from tests.support.waiting import block_until


class Shop(Workers):
    def start(self, count=1, **settings):
        return super().start(count, program="tests.support.programs.shop_program", **settings)

    def command(self, *words, code=0):
        done = subprocess.run(
            [sys.executable, "-m", "cleancut", *words, "--database", self.url],
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == code, done.stderr
        return done.stderr if code else done.stdout

    def refusal(self, **settings):
        (worker,) = self.start(wait=False, **settings)
        assert worker.process.wait(60)
        return worker.log.read_text()

    def lines(self, name):
        path = self.folder / name
        return path.read_text().splitlines() if path.exists() else []

    def has_done_each_once(self, orders):
        assert Counter(int(line.split()[0]) for line in self.lines("bank")) == Counter(orders)
        block_until(lambda: self._committed_receipts() >= len(orders))
        assert len(self.lines("receipts")) == len(orders)

    def _committed_receipts(self):
        """A kill can still take back a line that the sink's index has not committed."""
        path = self.folder / "receipts"
        if not self.lines("receipts"):
            return 0
        end = end_of(path, "receipts")
        return path.read_bytes()[:end].count(b"\n")


def order(worker, number, way="resolve"):
    return worker.call(f"till/{number % TILLS}", Order(str(number), way), f"order-{number}")
