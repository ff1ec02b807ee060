"""Accounts payable for several tenants. `python demo.py` shows it at work."""

import os
from dataclasses import dataclass
from datetime import datetime

from providers import Invoice, Settlement, read_invoice, send_mail, transfer
from sqlalchemy import Connection, create_engine, text
from sqlalchemy.exc import IntegrityError

from cleancut import Agent, Context, Limit, WorkflowContext, handler, limited, transaction, value, workflow

CREDIT_CENTS = 100_000
REMIND_AFTER = "2d"
MODEL = Limit("model", rate="600/m", fair_by="tenant")
BUDGET = Limit("budget", tokens="5M/month", burst="100%", per="tenant")
extract = limited(MODEL, BUDGET, tokens=lambda scan: len(scan) // 4 + 100)(read_invoice)
engine = create_engine(os.environ.get("BOOKS_URL", "sqlite:///books.db"))


@dataclass
class Decision:
    approved: bool


@dataclass
class Reserve:
    cents: int  # a negative amount frees credit


@transaction(engine)
def create_table(db: Connection) -> None:
    columns = "id TEXT PRIMARY KEY, tenant TEXT, supplier TEXT, number TEXT, cents BIGINT, state TEXT"
    db.execute(text(f"CREATE TABLE IF NOT EXISTS invoices ({columns}, UNIQUE (tenant, supplier, number))"))


@transaction(engine)
def book(db: Connection, name: str, tenant: str, invoice: Invoice) -> None:
    row = {"id": name, "tenant": tenant, **vars(invoice)}
    db.execute(text("INSERT INTO invoices VALUES (:id, :tenant, :supplier, :number, :cents, 'open')"), row)


@transaction(engine)
def close(db: Connection, name: str, state: str) -> None:
    db.execute(text("UPDATE invoices SET state = :state WHERE id = :id"), {"id": name, "state": state})


@transaction(engine)
def totals(db: Connection) -> str:
    rows = db.execute(text("SELECT tenant, state, SUM(cents) FROM invoices GROUP BY 1, 2 ORDER BY 1, 2"))
    return ", ".join(f"{tenant} {state} {cents}" for tenant, state, cents in rows)


class Supplier(Agent, kind="supplier"):  # many invoices share its credit, so it is an agent
    open_cents = value(int, default=0)

    @handler
    def on_reserve(self, ctx: Context, reserve: Reserve) -> bool:
        if reserve.cents > 0 and self.open_cents + reserve.cents > CREDIT_CENTS:
            return False
        self.open_cents += reserve.cents
        return True


async def approve_and_pay(ctx: WorkflowContext, invoice: Invoice) -> str:
    for subject in ("please approve", "reminder"):
        await ctx.step(send_mail, f"{subject}: {ctx.name}", intent=ctx.name, idempotent=True)  # may be reworded
        ctx.set_status(subject)
        if decision := await ctx.receive(Decision, timeout=REMIND_AFTER):
            break
    else:
        return "expired"
    if not decision.approved:
        return "refused"
    # The bank deduplicates by the step's token.
    await ctx.step(transfer, ctx.name, invoice, intent=(invoice.supplier, invoice.cents), idempotent=True)
    ctx.set_status("waiting for the bank")
    settlement = await ctx.receive(Settlement)
    return "paid" if settlement.paid else "returned"


@workflow
async def settle(ctx: WorkflowContext, scan: str) -> str:
    invoice = await ctx.step(extract, scan, repeatable=True)
    if invoice is None:
        return "unreadable"
    try:
        await ctx.step(book, ctx.name, ctx.labels["tenant"], invoice)
    except IntegrityError:
        return "duplicate"
    supplier = f"{ctx.labels['tenant']}.{invoice.supplier}"
    state = "over the limit"
    if await ctx.call(Supplier.on_reserve, supplier, Reserve(invoice.cents)):
        state = await approve_and_pay(ctx, invoice)
        await ctx.call(Supplier.on_reserve, supplier, Reserve(-invoice.cents))
    await ctx.step(close, ctx.name, state)
    ctx.set_status(state)
    return state


@workflow
async def batch(ctx: WorkflowContext, scans: list[str]) -> list[str]:
    children = [await ctx.start(settle, f"{ctx.name}-{number}", scan) for number, scan in enumerate(scans, 1)]
    return [await child.result() for child in children]


@workflow(schedule="0 2 * * *")
async def report(ctx: WorkflowContext, planned: datetime) -> None:
    await ctx.step(send_mail, f"report of {planned:%F}: {await ctx.step(totals)}", idempotent=True)


hosts: list[type[Agent]] = [Supplier, settle, batch, report]
