"""The guide's bank, and agents with the types that generators stumble over. The argument is the address to serve."""

import asyncio
import enum
import sys
import uuid
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple

import bank
import msgspec
from pydantic import BaseModel, Field

from cleancut import Agent, Context, Participant, Rejected, WorkflowContext, handler, value, workflow


class Size(enum.Enum):
    SMALL = "small"
    LARGE = "large"


class Address(BaseModel):
    zip_code: str = Field(alias="zipCode")
    size: Size = Size.SMALL


class Customer(BaseModel):
    """Both a message and a reply. Its `Address` is a part of `Move` too."""

    id: int
    address: Address
    referrer: Customer | None = None


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"
    tricks: int = 0


class Flags(BaseModel):
    ok: Literal[True]
    done: Literal[False] = False
    level: Literal[1] = 1
    either: Literal[True, False] = True


class Move(BaseModel):
    to: Address
    pet: Annotated[Cat | Dog, Field(discriminator="kind")]


@dataclass
class Card:
    number: str


@dataclass
class Voucher:
    code: int


@dataclass
class Pay:
    cents: int
    method: Card | Voucher


@dataclass
class Accepted:
    receipt: int
    outcome: Literal["accepted"] = "accepted"


@dataclass
class Declined:
    receipt: int
    outcome: Literal["declined"] = "declined"


@dataclass
class Refund:
    cents: int


@dataclass
class Close:
    pass


class Point(NamedTuple):
    x: int
    label: str


@dataclass
class Status:
    """Named like a schema of the API itself."""

    ratio: float
    by_year: dict[int, int]
    at: datetime
    day: date
    price: Decimal
    id: uuid.UUID
    data: bytes
    took: timedelta
    size: Size
    level: Literal[1, 2]
    point: Point
    tags: set[str]
    note: str | None
    amount: int | str
    count: Annotated[int, msgspec.Meta(gt=0)]
    extra: Any = None
    other_size: Size | None = None
    labels: dict[str, str] | None = None
    codes: list[int] | None = None
    card: Card | None = None
    mark: Literal["x"] | None = None
    nothing: None = None
    parts: list[Status] = field(default_factory=list)


@dataclass
class StatusSize:
    """Named like the class that a generator makes for `Status.size`."""

    type: str


@dataclass
class StatusAmount:
    choice: StatusSize | Card


class OverLimit(Rejected):
    def __init__(self, limit: int) -> None:
        super().__init__("too much")
        self.limit = limit


class Till(Agent, kind="till"):
    """Several messages, whose replies are a union, a number, nothing and models."""

    cents = value(int, default=0)

    @handler
    def on_pay(self, ctx: Context, pay: Pay) -> Accepted | Declined:
        if isinstance(pay.method, Voucher):
            return Declined(pay.method.code)
        self.cents += pay.cents
        return Accepted(self.cents)

    @handler
    def on_refund(self, ctx: Context, refund: Refund) -> int:
        if refund.cents > self.cents:
            raise OverLimit(self.cents)
        return self.cents - refund.cents

    @handler
    def on_close(self, ctx: Context, _: Close) -> None:
        pass

    @handler
    def on_customer(self, ctx: Context, customer: Customer) -> Customer:
        return customer

    @handler
    def on_move(self, ctx: Context, move: Move) -> Move:
        return move


class Form(Agent, kind="form"):
    """`Message.form` is spelled like the API's own `MessageForm` in generated code."""

    @handler
    def on_status(self, ctx: Context, status: Status) -> Status:
        return status


class Mixed(Agent, kind="mixed"):
    """Several of its replies are the same type in Go."""

    @handler
    def on_pay(self, ctx: Context, _: Pay) -> int: ...

    @handler
    def on_refund(self, ctx: Context, _: Refund) -> Annotated[int, msgspec.Meta(ge=0)] | None: ...

    @handler
    def on_card(self, ctx: Context, _: Card) -> str: ...

    @handler
    def on_voucher(self, ctx: Context, _: Voucher) -> Decimal: ...

    @handler
    def on_close(self, ctx: Context, _: Close) -> dict[str, int]: ...

    @handler
    def on_size(self, ctx: Context, _: StatusSize) -> Size: ...

    @handler
    def on_amount(self, ctx: Context, _: StatusAmount) -> list[StatusSize | StatusAmount]: ...

    @handler
    def on_flags(self, ctx: Context, _: Flags) -> Flags: ...

    @handler
    def on_cat(self, ctx: Context, _: Cat) -> datetime: ...

    @handler
    def on_dog(self, ctx: Context, _: Dog) -> tuple[int, Card]: ...


class NightBell(Agent, kind="night-bell"):
    """It never has a reply."""

    @handler
    def on_close(self, ctx: Context, _: Close) -> None:
        pass


class Diary(Agent, kind="diary"):
    """One of its replies has no type."""

    @handler
    def on_close(self, ctx: Context, _: Close):
        return {"pages": 3}

    @handler
    def on_refund(self, ctx: Context, refund: Refund) -> list[Accepted]:
        return [Accepted(refund.cents)]


@workflow
async def checkout(ctx: WorkflowContext, till: str, cents: int) -> Accepted | Declined:
    return await ctx.call(Till.on_pay, till, Pay(cents, Card("4242")))


@workflow
async def queue(ctx: WorkflowContext) -> Card:
    return await ctx.receive(Card)


agents = [*bank.agents, Till, Form, Mixed, NightBell, Diary, checkout, queue]


async def main() -> None:
    async with Participant(hosts=agents, folder="./accounts", http=sys.argv[1]):
        print("ready", flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main())
