"""The script that wrote the files in ``pickles/``, on Python 3.11 with cloudpickle 3.1: ``python pickled_shop.py``."""

import collections
import enum
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import cloudpickle

FOLDER = Path(__file__).with_name("pickles")


class Status(enum.Enum):
    OPEN = 1
    PAID = 2


class Item(NamedTuple):
    name: str
    cents: int


@dataclass
class Cart:
    items: list[Item] = field(default_factory=list)
    status: Status = Status.OPEN

    @property
    def due(self):
        return sum(item.cents for item in self.items) if self.status is Status.OPEN else 0


def with_tax(cents):
    return cents * 120 // 100


def discount(percent):
    return lambda cents, least=1: max(least, cents * (100 - percent) // 100)


def coupons():
    @dataclass(frozen=True)
    class Coupon:
        code: str

    return {Coupon("SPRING")}


VALUES = {
    "data": [collections.deque([1 + 2j], maxlen=5), range(1, 10, 3), "_builtin_type", "CodeType"],
    "script": {"cart": Cart([Item("tea", 300), Item("cup", 700)]), "tax": with_tax},
    "lambda": {"owner": "ann", "price": discount(25)},
    "local-class": coupons(),
}

if __name__ == "__main__":
    for name, value in VALUES.items():
        (FOLDER / f"{name}.pickle").write_bytes(cloudpickle.dumps(value))
