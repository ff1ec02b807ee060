"""How a step is recognised by its arguments if it comes to another position."""

import functools
from dataclasses import dataclass, field
from typing import Any

import msgspec
import pydantic
import pytest

from participant.agents.steps.arguments import encoded_intent
from participant.effects.entries import UNKNOWN_ARGUMENTS
from participant.legacy.digests import compared as arguments_of
from protocol.errors import Unsavable


async def charge(order: str, cents: int = 5) -> None: ...


class Client:
    """Cannot be encoded."""

    async def charge(self, order: str) -> None: ...
    async def flush(self) -> None: ...


@dataclass
class Payment:
    order: str
    seen: list[str] = field(default_factory=list)

    async def pay(self) -> None: ...
    async def pay_in(self, currency: str) -> None: ...


def told(function: Any, *arguments: Any, declared: bool = False, **keywords: Any) -> bytes:
    return arguments_of(function, arguments, keywords, declared=declared).arguments


def logged(function: Any) -> Any:
    """A decorator."""

    @functools.wraps(function)
    def called(*arguments: Any) -> Any:
        return function(*arguments)

    return called


def of_order(order: str, client: Client) -> list[Any]:
    """Steps whose arguments are all their own."""

    def nested() -> None:
        charge(order)

    return [
        functools.partial(charge, order),
        functools.partial(client.charge, order=order),
        lambda: charge(order),
        lambda: client.charge(order),
        nested,
        logged(nested),
        Payment(order).pay,
    ]


def test_nothing_is_added_if_the_intent_covers_all_arguments():
    assert told(charge, "o1", cents=7) == told(charge) == told(Client().charge, "o1") == b""
    assert told(Payment("o1", ["much"]).pay_in, "EUR") == b"", "a client that can be encoded, and changes"


@pytest.mark.parametrize("which", range(7))
def test_values_bound_to_a_function_count_as_arguments(which):
    one, same, other = (told(of_order(order, Client())[which]) for order in ("o1", "o1", "o2"))
    assert one == same != other
    assert len(one) == 16


def test_incomparable_arguments_are_reported():
    client = Client()
    for function in (client.flush, lambda: [client.flush()], functools.partial(charge, client)):
        assert told(function) == UNKNOWN_ARGUMENTS
    assert told(charge, client, declared=True) == UNKNOWN_ARGUMENTS


def test_with_a_declared_intent_different_arguments_are_still_distinguished():
    one, same, other = (told(charge, Client(), order, declared=True) for order in ("o1", "o1", "o2"))
    assert one == same != other


def test_inspecting_a_recursive_function_terminates():
    def again(number: int) -> int:
        return again(number - 1) if number else 0

    assert told(again, 3) == b""
    assert told(again) == b""


class Filter(pydantic.BaseModel):
    tags: frozenset[str] = frozenset()
    years: set[int] = set()


class Search(pydantic.BaseModel):
    words: list[str]
    filters: dict[str, list[Filter | None]]


def test_the_texts_in_a_set_of_a_model_are_sorted_and_all_else_keeps_its_order():
    """Texts have other hashes in each process."""
    tags = sorted("abcdefghijklmnop")
    years = {8, 1, 2024}
    search = Search(words=["z", "a"], filters={"all": [None, Filter(tags=tags, years=years)]})
    found = msgspec.msgpack.decode(encoded_intent("a/b", "search", search))
    as_before = search.model_dump(mode="json")["filters"]["all"][1]["years"]
    assert found == {"words": ["z", "a"], "filters": {"all": [None, {"tags": tags, "years": as_before}]}}


def test_the_error_for_a_client_as_an_argument_names_its_type():
    class MailClient:
        pass

    with pytest.raises(Unsavable, match=r"a value of type \S*MailClient cannot be saved"):
        encoded_intent("a/b", "mail", (("ann",), {"client": MailClient()}))
