"""Whether the steps of two turns have the same objects: yes, no, or nobody can tell."""

import array
import collections
import enum
import functools
import io
import queue
import socket
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import msgspec
import pydantic
import pytest

from participant.agents.steps.arguments import encoded_key
from participant.agents.steps.objects import Fixtures, digest_of
from participant.effects.entries import same_objects
from participant.legacy.digests import compared, with_legacy_message_id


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
def test_plain_object_compares_equal_or_unknown_however_it_is_passed(shape):
    assert same_objects(shape(Account("ann")), shape(Account("ann"))) is True
    assert same_objects(shape(Account("ann")), shape(Account("bob"))) is None
    client = Account(threading.Lock())
    assert same_objects(shape(client), shape(client)) is None


def test_mutated_client_keeps_its_identity():
    assert same_objects(objects(Counting("bank").debit), objects(Counting("bank", [500]).debit)) is None


def test_large_cyclic_or_identity_only_objects_compare_as_unknown():
    circle = Account(None)
    circle.owner = circle
    for card in (Card(list(range(10_000))), circle, Card(object()), Card(10**5000)):
        assert same_objects(objects(card.debit), objects(card.debit)) is None


BANK = Account(threading.Lock())


class Shop:
    def __init__(self):
        self.bank = Account(threading.Lock())
        self.other = Account(threading.Lock())


def test_a_client_that_the_agent_or_its_module_has_had_from_the_start_is_known_by_its_name_and_plain_attributes():
    def digest(client, fixtures):
        return compared(client.debit, (500,), {}, declared=False, fixtures=fixtures).objects

    before = Shop()
    after = Shop()
    then = Fixtures(before)
    now = Fixtures(after)
    assert same_objects(digest(BANK, then), digest(BANK, now)) is True
    assert same_objects(recorded := digest(before.bank, then), digest(after.bank, now)) is True
    assert same_objects(recorded, digest(after.other, now)) is None
    after.bank.customer = "bob"
    assert same_objects(recorded, digest(after.bank, now)) is None
    after.bank = Account(threading.Lock())
    assert same_objects(recorded, digest(after.bank, now)) is None


def refund(account, cents): ...


def for_(name):
    return lambda cents, name=name: debit(name, cents)


def by_keyword(name):
    def pay(cents, *, name=name): ...

    return pay


def with_attribute(name):
    def pay(cents): ...

    pay.customer = name
    return pay


AT_THE_TOP = {name: lambda cents, name=name: debit(name, cents) for name in ("ann", "bob")}
FUNCTIONS = {
    "default": for_,
    "default of a keyword": by_keyword,
    "attribute": with_attribute,
    "default outside of a function": AT_THE_TOP.get,
    "constant": lambda name: (
        (lambda cents: debit("ann", cents)) if name == "ann" else lambda cents: debit("bob", cents)
    ),
    "what it calls": lambda name: (lambda cents: debit(1, cents)) if name == "ann" else lambda cents: refund(1, cents),
    "operator": lambda name: (lambda cents: cents + 1) if name == "ann" else lambda cents: cents - 1,
}
HOLDERS = {
    "itself": objects,
    "behind a partial": lambda pay: objects(functools.partial(pay)),
    "argument of a partial": lambda pay: objects(functools.partial(debit, pay)),
    "attribute": lambda pay: objects(Card(pay).debit),
    "closure": lambda pay: objects(lambda cents: pay(cents + 1)),
    "default": lambda pay: objects(lambda cents, pay=pay: pay(cents)),
}


@pytest.mark.parametrize("holder", HOLDERS.values(), ids=HOLDERS)
@pytest.mark.parametrize("function", FUNCTIONS.values(), ids=FUNCTIONS)
def test_functions_of_one_name_are_distinguished_however_the_step_gets_them(function, holder):
    assert same_objects(holder(function("ann")), holder(function("ann"))) is True
    assert same_objects(holder(function("ann")), holder(function("bob"))) is not True


def test_only_changed_values_and_not_changed_code_make_a_different_step():
    old = FUNCTIONS["operator"]("ann")
    new = FUNCTIONS["operator"]("bob")
    assert same_objects(objects(Card(("ann", old)).debit), objects(Card(("ann", new)).debit)) is None
    assert same_objects(objects(Card(("ann", old)).debit), objects(Card(("bob", new)).debit)) is False
    assert same_objects(HOLDERS["closure"](debit), HOLDERS["closure"](refund)) is None


def test_a_lambda_is_the_same_on_another_line_and_a_decorator_adds_nothing():
    one = objects(lambda cents: debit("ann", cents))
    assert same_objects(one, objects(lambda cents: debit("ann", cents))) is True

    def decorated(function):
        return functools.wraps(function)(lambda cents: function("ann", cents))

    assert objects(decorated(debit)) == b""


def test_a_class_that_a_function_has_made_is_not_known_by_its_name():
    def made(name):
        return type("Customer", (), {"name": name})

    assert same_objects(objects(Card(made("ann")).debit), objects(Card(made("bob")).debit)) is None
    assert same_objects(objects(Card(Account).debit), objects(Card(Account).debit)) is True


class Rights(enum.IntFlag):
    READ = 1


class Brand(enum.Enum):
    VISA = "visa"

    @classmethod
    def _missing_(cls, value):
        member = object.__new__(cls)
        member._name_ = "OTHER"
        member._value_ = value
        return member


@pytest.mark.parametrize(("cls", "one", "other"), [(Rights, 8, 16), (Rights, 0, 8), (Brand, "amex", "diners")])
def test_members_of_an_enum_without_a_name_of_their_own_count_by_their_values(cls, one, other):
    assert same_objects(objects(Card(cls(one)).debit), objects(Card(cls(one)).debit)) is True
    assert same_objects(objects(Card(cls(one)).debit), objects(Card(cls(other)).debit)) is False


class Customer:
    def __init__(self, name):
        self.name = name
        self.lock = threading.Lock()


class Closable(Customer):
    def close(self): ...


class PackedCustomer(msgspec.Struct):
    name: str
    lock: object


def of_a_fixture(fixture, change=lambda fixture: None):
    """The digest in a process that has had this fixture from its start, and has then changed it."""
    shop = Shop()
    shop.till = fixture
    fixtures = Fixtures(shop)
    change(fixture)
    return digest_of([fixture], fixtures)


def till():
    made = Account(Customer("nobody"))
    made.known = {name: Customer(name) for name in ("ann", "bob")}
    made.waiting = collections.deque()
    made.basket = collections.defaultdict(int)
    return made


CHANGES = {
    "swapped": lambda till, name: setattr(till, "owner", Customer(name)),
    "with a number": lambda till, name: setattr(till, "owner", Customer(ord(name[0]))),
    "deeper": lambda till, name: setattr(till, "owner", Card([Customer(name)])),
    "can be closed": lambda till, name: setattr(till, "owner", Closable(name)),
    "struct": lambda till, name: setattr(till, "owner", PackedCustomer(name, threading.Lock())),
    "for another of its parts": lambda till, name: setattr(till, "owner", till.known[name]),
    "method": lambda till, name: setattr(till, "owner", Account(Customer(name)).debit),
    "lambda": lambda till, name: setattr(till, "owner", for_(name)),
    "many values": lambda till, name: setattr(till, "owner", [name] * 100),
    "in its place": lambda till, name: setattr(till.owner, "name", name),
    "in a deque": lambda till, name: till.waiting.append(Customer(name)),
    "in a defaultdict": lambda till, name: till.basket.update({name: 1}),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_readable_changes_to_a_fixture_count(change):
    ann, again, bob = (of_a_fixture(till(), functools.partial(change, name=name)) for name in ("ann", "ann", "bob"))
    assert same_objects(ann, again) is True
    assert same_objects(ann, bob) is None


DATA = {
    "deque": collections.deque,
    "bytearray": bytearray,
    "array": functools.partial(array.array, "b"),
    "file in memory": io.BytesIO,
    "ordered dict": collections.OrderedDict.fromkeys,
    "partial": functools.partial(functools.partial, debit),
    "closure": lambda name: lambda: name,
    "long list": lambda name: [name] * 1000,
}


@pytest.mark.parametrize("data", DATA.values(), ids=DATA)
def test_c_extension_data_in_a_fixture_compares_as_unknown(data):
    assert same_objects(of_a_fixture(data(b"ann")), of_a_fixture(data(b"bob"))) is None
    ann, bob = (
        of_a_fixture(till(), lambda till, name=name: setattr(till, "owner", data(name))) for name in (b"ann", b"bob")
    )
    assert same_objects(ann, bob) is None


class Pool:
    def __init__(self):
        self.lock = threading.Lock()
        self.idle = []
        self.served = 0
        self.name = f"pool at {id(self)}"


class Session:
    def __init__(self):
        self.url = "https://bank.example"
        self.pool = Pool()

    def close(self): ...


class Client(Payer):
    def __init__(self):
        self.pool = Pool()
        self.queue = queue.Queue()
        self.sockets = []
        self.workers = ThreadPoolExecutor(1)
        self.prices = dict.fromkeys(range(1000))
        self.socket = self.session = None


def test_a_client_is_equal_whatever_its_sockets_and_pools_have_done():
    def use(client, times, opened):
        client.socket = opened
        client.session = Session()
        for _ in range(times):
            client.pool.served += 1
            client.session.pool.served += 1
            client.pool.idle.append(Customer(times))
            client.queue.put(opened)
            client.sockets.append(opened)

    with socket.socket() as one, socket.socket() as other:
        before = of_a_fixture(Client(), lambda client: use(client, 1, one))
        assert same_objects(before, of_a_fixture(Client(), lambda client: use(client, 3, other))) is True
        assert same_objects(of_a_fixture(one), of_a_fixture(other)) is True
    one = sqlite3.connect(":memory:")
    other = sqlite3.connect(":memory:")
    assert same_objects(of_a_fixture(one), of_a_fixture(other)) is True
    one.close()
    other.close()


def test_comparison_runs_no_code_of_the_object():
    assert same_objects(objects(Lazy().debit), objects(Lazy().debit)) is True


def test_an_entry_from_before_objects_were_recorded_fits_only_a_step_without_any():
    assert objects(debit, "ann") == b""
    assert same_objects(b"", objects(Card("ann").debit)) is None


@pytest.mark.parametrize(
    "key", [str, "charge-{}".format, lambda id_: ("charge", {"of": f"{id_}"}), lambda id_: f"{id_}".encode()]
)
def test_key_with_a_message_id_keeps_its_legacy_spelling(key):
    identity = bytes(range(32, 48))
    now, then = (encoded_key("a/b", "step", key(spelling)) for spelling in (identity.hex(), identity))
    assert with_legacy_message_id(now, identity) == then != now
