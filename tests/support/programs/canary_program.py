"""The next release of `tests.support.programs.worker_program`: it adds a kind, and with `migrates` a state version."""

import asyncio
import json
import sys

from cleancut import Context, Participant, handler, migration
from tests.support.programs import worker_program
from tests.support.programs.worker_program import Add, Counter


class Coupon(Counter, kind="coupon"):
    pass


class CentsCounter(Counter, kind="counter", state_version=2):
    @staticmethod
    @migration(1)
    def _to_cents(state):
        return {"total": 100 * state["total"]}

    @handler
    def on_add(self, ctx: Context, add: Add) -> int:
        self.total += 100 * add.amount
        return self.total // 100


if __name__ == "__main__":
    settings = json.loads(sys.argv[1])
    counter = CentsCounter if settings.pop("migrates", False) else Counter
    participant = Participant(hosts=[counter, Coupon], **settings)
    asyncio.run(worker_program.serve(participant, vars(worker_program)))
