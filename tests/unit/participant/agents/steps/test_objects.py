"""Whether the steps of two turns have the same objects: yes, no, or nobody can tell."""

import functools
import threading
from dataclasses import dataclass, field

import msgspec
import pydantic
import pytest

from participant.agents.steps.arguments import compared, encoded_key, spelled_with_repr
from participant.agents.steps.objects import Fixtures
from participant.effects.entries import same_objects


class Payer:
    def debit(self, cents): ...


@dataclass
class Card(Payer):
    owner: object


@dataclass(slots=True, frozen=True)
class Slotted:
    owner: str
    debit = Payer.debit


class Packed(msgspec.Struct):
    owner: str
    debit = Payer.debit


class Model(pydantic.BaseModel):
    _owner: str = ""

    def __init__(self, owner):
        super().__init__()
        self._owner = owner

    def debit(self, cents): ...


class Account(Payer):
    def __init__(self, owner):
        self.owner = owner


@dataclass
class Counting(Payer):
    owner: str
    charges: list = field(default_factory=list)


class Lazy(Payer):
    def __getstate__(self):
        raise AssertionError("it would ask a database")

    __reduce_ex__ = __repr__ = __getstate__


def debit(account, cents): ...


def objects(function, *arguments, declared=False):
    return compared(function, (*arguments, 500), {}, declared=declared).objects


@pytest.mark.parametrize("record", [Card, Slotted, Packed, Model])
def test_records_are_compared_like_arguments(record):
    assert same_objects(objects(record("ann").debit), objects(record("ann").debit)) is True
    assert same_objects(objects(record("ann").debit), objects(record("bob").debit)) is False


SHAPES = {
    "method": lambda account: objects(account.debit),
    "partial": lambda account: objects(functools.partial(debit, account)),
    "keyword": lambda account: objects(functools.partial(debit, account=account)),
    "closure": lambda account: objects(lambda cents: account.debit(cents)),  # noqa: PLW0108
    "method in a closure": lambda account: (lambda pay: objects(lambda cents: pay(cents)))(account.debit),  # noqa: PLC3002, PLW0108
    "default": lambda account: objects(lambda cents, account=account: account.debit(cents)),
    "beside an intent": lambda account: objects(debit, account, declared=True),
}


@pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)
def test_an_ordinary_object_is_equal_or_not_known_however_the_step_gets_it(shape):
    assert same_objects(shape(Account("ann")), shape(Account("ann"))) is True
    assert same_objects(shape(Account("ann")), shape(Account("bob"))) is None
    client = Account(threading.Lock())
    assert same_objects(shape(client), shape(client)) is None


def test_a_client_that_has_changed_is_not_another_client():
    assert same_objects(objects(Counting("bank").debit), objects(Counting("bank", [500]).debit)) is None


def test_what_is_too_large_or_has_a_circle_or_only_an_identity_is_not_known():
    circle = Account(None)
    circle.owner = circle
    for each in (Card(list(range(10_000))), circle, Card(object()), Card(10**5000)):
        assert same_objects(objects(each.debit), objects(each.debit)) is None


BANK = Account(threading.Lock())


class Shop:
    def __init__(self):
        self.bank, self.other = Account(threading.Lock()), Account(threading.Lock())


def test_a_client_that_the_agent_or_its_module_has_had_from_the_start_is_known_by_its_name_and_plain_attributes():
    def digest(client, fixtures):
        return compared(client.debit, (500,), {}, declared=False, fixtures=fixtures).objects

    before, after = Shop(), Shop()
    then, now = Fixtures(before), Fixtures(after)
    assert same_objects(digest(BANK, then), digest(BANK, now)) is True
    assert same_objects(recorded := digest(before.bank, then), digest(after.bank, now)) is True
    assert same_objects(recorded, digest(after.other, now)) is None
    after.bank.customer = "bob"
    assert same_objects(recorded, digest(after.bank, now)) is None
    after.bank = Account(threading.Lock())
    assert same_objects(recorded, digest(after.bank, now)) is None


def test_no_code_of_an_object_runs():
    assert same_objects(objects(Lazy().debit), objects(Lazy().debit)) is True


def test_an_entry_from_before_objects_were_recorded_fits_only_a_step_without_any():
    assert objects(debit, "ann") == b""
    assert same_objects(b"", objects(Card("ann").debit)) is None


@pytest.mark.parametrize(
    "key", [str, "charge-{}".format, lambda id_: ("charge", {"of": f"{id_}"}), lambda id_: f"{id_}".encode()]
)
def test_a_key_is_spelled_as_when_an_id_printed_like_any_bytes(key):
    identity = bytes(range(32, 48))
    now, then = (encoded_key("a/b", "step", key(each)) for each in (identity.hex(), identity))
    assert spelled_with_repr(now, identity) == then != now
