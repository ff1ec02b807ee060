"""The ways in which a program may write one payment as a step."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from simulations.workloads.edits.invoices import Invoice, payee_of

if TYPE_CHECKING:
    from participant import Context
    from simulations.workloads.edits.bank import Bank


@dataclass
class _Remittance:
    """Holds plain values beside a client."""

    bank: Bank
    invoice: Invoice
    stamp: object

    async def send(self) -> str:
        return await self.bank.pay(self.invoice, self.stamp)


async def pay_in_step(ctx: Context, spelling: str, bank: Bank, invoice: Invoice, stamp: object) -> str | None:
    """Pay an invoice. Return its receipt, or None if a crash has interrupted a tool, which has no resolver."""
    resolve = partial(bank.find, payee_of(invoice))
    match spelling:
        case "argument":
            return await ctx.step(bank.pay, invoice, resolve=resolve)
        case "lambda":
            return await ctx.step(lambda: bank.pay(invoice, stamp), resolve=resolve)
        case "partial":
            return await ctx.step(partial(bank.pay, invoice, stamp), resolve=resolve)
        case "method":
            return await ctx.step(_Remittance(bank, invoice, stamp).send, resolve=resolve)
        case "by-id":
            return await ctx.step(partial(bank.pay_by_id, bank.register(invoice)), resolve=bank.find_by_token)
        case _:
            return await _pay_in_tool(spelling, bank, invoice)


async def _pay_in_tool(spelling: str, bank: Bank, invoice: Invoice) -> str | None:
    from cleancut.adapters.once_steps import once
    from cleancut.adapters.tools import UNKNOWN

    if spelling == "once":
        receipt = await once(cut_off="tell")(bank.pay)(invoice)
    else:
        receipt = await once(cut_off="tell")(_Remittance.send)(_Remittance(bank, invoice, None))
    return None if receipt == UNKNOWN else receipt
