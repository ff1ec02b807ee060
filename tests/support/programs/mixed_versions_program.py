"""A till in two releases. As a program, it is a worker of `Workers` with the release that RELEASE names."""

import asyncio
import json
import os
import sys
from dataclasses import dataclass

from cleancut import Agent, Context, Participant, handler, keyed, message, value
from tests.support.programs.worker_program import Where, serve


@dataclass
class Refund:
    order: str


@message("Refund")
@dataclass
class PartialRefund:
    order: str
    cents: int = 900


@dataclass
class Voucher:
    code: str


@dataclass
class Paid:
    pass


@message("Paid")
@dataclass
class PaidSince:
    skip: int = 0


@dataclass
class Forward:
    """Has the new release send a partial refund to another till, or to itself after a minute."""

    to: str = ""


@dataclass
class OldTotals:
    refunds: int = 0


@dataclass
class NewTotals(OldTotals):
    vouchers: int = 0


class OldTill(Agent, kind="till"):
    totals = value(OldTotals, default=OldTotals())
    paid = value(list[int], default=[])

    @handler
    def on_refund(self, ctx: Context, refund: Refund) -> int:
        self.paid.append(900)
        self.totals.refunds += 1
        return 900

    @handler(read_only=True)
    def on_paid(self, ctx: Context, query: Paid) -> list[int]:
        return self.paid

    @handler
    def on_where(self, ctx: Context, where: Where) -> int:
        return os.getpid()


class NewTill(OldTill, kind="till"):
    totals = value(NewTotals, default=NewTotals())
    codes = value(list[str], default=[])
    uses = keyed(str, int)

    @handler
    def on_refund(self, ctx: Context, refund: PartialRefund) -> int:
        self.paid.append(refund.cents)
        return refund.cents

    @handler(read_only=True)
    def on_paid(self, ctx: Context, query: PaidSince) -> list[int]:
        return self.paid[query.skip :]

    @handler
    def on_voucher(self, ctx: Context, voucher: Voucher) -> list[int]:
        self.totals.vouchers += 1
        self.codes.append(voucher.code)
        self.uses[voucher.code] = self.uses.get(voucher.code, 0) + 1
        return [len(self.codes), self.uses[voucher.code]]

    @handler
    def on_forward(self, ctx: Context, forward: Forward) -> None:
        if forward.to:
            ctx.send(forward.to, PartialRefund("sent", 5))
        else:
            ctx.after(60, PartialRefund("timer", 7))


if __name__ == "__main__":
    till = NewTill if os.environ["RELEASE"] == "new" else OldTill
    asyncio.run(serve(Participant(hosts=[till], **json.loads(sys.argv[1])), globals()))
