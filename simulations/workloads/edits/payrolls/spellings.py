"""The code of each `simulations.workloads.edits.payrolls.plans.Spelling`.

Steps find their payroll in a context variable, so that a closure holds only what its spelling says. The library objects
come from the standard library, because the simulator must run without optional dependencies.
"""

from __future__ import annotations

import asyncio
import itertools
from contextvars import ContextVar
from dataclasses import dataclass, make_dataclass
from email.headerregistry import Address
from typing import TYPE_CHECKING, Any, Final
from urllib.request import Request
from xml.etree.ElementTree import Element

from participant import DidNotHappen
from simulations.workloads.edits.payrolls.plans import SPELLINGS

if TYPE_CHECKING:
    from participant import Context
    from simulations.workloads.edits.payrolls.oracle import Payroll

PAYROLL: Final[ContextVar[Payroll]] = ContextVar("payroll")
_TEXTS: Final = ("Here is your payslip.", "Your payslip is attached.")
_Slip: Final = make_dataclass("Slip", ["payee"], namespace={"__module__": __name__})
_SlipWithTeam: Final = make_dataclass("Slip", ["payee", "team"], namespace={"__module__": __name__})


async def _transfer(payee: str, token: str, _extra: object = None) -> str:
    payroll = PAYROLL.get()
    payroll.book(payee, token)
    await asyncio.sleep(payroll.random.below(80) / 1000)
    return payee


async def _find(token: str) -> str | DidNotHappen:
    return PAYROLL.get().booked.get(token, DidNotHappen())


async def _pay_slip(slip: Any, text: str, *, token: str) -> str:  # noqa: ANN401 - the class is generated
    return await _transfer(slip.payee, token, text)


async def _pay_element(element: Element) -> str:
    payee = element.attrib["payee"]
    return await _transfer(payee, token=payee)


@dataclass
class _Api:
    """Its setting is a key that rotates, or the card to charge. Nothing tells the runtime which."""

    setting: str

    async def send(self, payee: str, *, token: str) -> str:
        return await _transfer(payee, token)

    async def charge(self, cents: int, *, token: str) -> str:
        return await _transfer(self.setting, token, cents)


async def pay(ctx: Context, payee: str, release: int) -> str | None:
    """Pay, and return the payee on the receipt, or None if a crash has interrupted a tool, which has no resolver."""
    payroll = PAYROLL.get()
    match payroll.plan.spelling:
        case "argument" | "intent" | "refuse":
            return await _pay_with_arguments(ctx, payee, payroll.plan.edit if release else "")
        case "rotated-key":
            return await ctx.step(_Api(_noise()).send, payee, resolve=_find)
        case "card":
            return await ctx.step(_Api(payee).charge, 500, resolve=_find)
        case "xml-once":
            return await _pay_in_tool(payee)
        case spelling:
            record = _record_of(spelling, payee)
            extra = _extra_of(spelling, ctx)

            async def settle(*, token: str) -> str:
                return await _transfer(_payee_in(record), token, extra)

            if SPELLINGS[spelling].payee == "intent":  # its record cannot be compared
                return await ctx.step(settle, resolve=_find, intent=payee)
            return await ctx.step(settle, resolve=_find)


async def _pay_with_arguments(ctx: Context, payee: str, edit: str) -> str:
    spelling = PAYROLL.get().plan.spelling
    options: dict[str, Any] = {}
    if spelling == "intent":
        options["intent"] = payee
    if spelling == "refuse":
        options["diverged"] = "refuse"
    if edit == "add-key":
        options["key"] = f"{ctx.self_id}/{payee}"
    slip = _SlipWithTeam(payee, "sales") if edit == "argument-field" else _Slip(payee)
    receipt: str = await ctx.step(_pay_slip, slip, _TEXTS[edit == "reword-step"], resolve=_find, **options)
    return receipt


async def _pay_in_tool(payee: str) -> str | None:
    from cleancut.adapters.once_steps import once
    from cleancut.adapters.tools import UNKNOWN

    receipt = await once(cut_off="tell")(_pay_element)(Element("slip", payee=payee))
    return None if receipt == UNKNOWN else receipt


def _record_of(spelling: str, payee: str) -> object:
    match spelling:
        case "xml":
            return Element("slip", payee=payee)
        case "address":
            return Address(username=payee, domain="example.com")
        case "request":
            return Request(f"https://bank.example/{payee}")  # it is never sent
        case "iterator":
            return itertools.repeat(payee)
        case _:
            return payee


def _payee_in(record: object) -> str:
    match record:
        case Element():
            return record.attrib["payee"]
        case Address():
            return record.username
        case Request():
            return record.selector.removeprefix("/")
        case itertools.repeat():
            return str(next(record))
        case _:
            return str(record)


def _extra_of(spelling: str, ctx: Context) -> object:
    match spelling:
        case "closure-clock":
            return ctx.wall() / 1e9
        case "closure-client":
            return asyncio.Semaphore(PAYROLL.get().random.below(1000))
        case "closure-noise":
            return _noise()
        case _:
            return None


def _noise() -> str:
    return f"worker-{PAYROLL.get().random.below(1 << 24):x}"
