"""State that Python 3.11 has pickled. Its data loads whole, and its bytecode is never built."""

import collections
import sys
from typing import Any

import pytest

from participant import Agent, migration, value
from participant.agents.persistence.loading import load_fields, scratch_agent
from participant.agents.persistence.migrations import SavedField
from participant.state.encoding.serializers import allow_own_pickle, unpickle
from protocol.errors import RecoveryError
from tests.golden import pickled_shop as shop


@pytest.fixture(params=[b"\0written by cpython 3.11, cloudpickle 3.1.3", b""], ids=["with a trailer", "first release"])
def stored(request):
    return lambda name: (shop.FOLDER / f"{name}.pickle").read_bytes() + request.param


@pytest.fixture(autouse=True)
def shop_is_the_script(monkeypatch):
    monkeypatch.setitem(sys.modules, "__main__", shop)


class Keeper(Agent, kind="keeper", serializer="cloudpickle"):
    kept = value(Any)


def load(cls, data):
    agent = scratch_agent(cls, "keeper/a")
    load_fields(agent, {"kept": SavedField("value", "cloudpickle", [data])}, 1, allow_own_pickle())
    return agent.kept


def migrated(data, convert):
    class Migrating(Keeper, kind="keeper"):
        state_version = 2

        @staticmethod
        @migration(1)
        def replace_code(state):
            return {"kept": convert(state["kept"])}

    return load(Migrating, data)


def test_data_loads_as_it_is(stored):
    queue, *rest = load(Keeper, stored("data"))
    assert (queue, queue.maxlen) == (collections.deque([1 + 2j]), 5)
    assert rest == [range(1, 10, 3), "_builtin_type", "CodeType"]


def test_classes_and_functions_of_the_script_become_those_of_today(stored):
    kept = load(Keeper, stored("script"))
    assert kept["cart"] == shop.Cart([shop.Item("tea", 300), shop.Item("cup", 700)])
    assert kept["cart"].due == 300 + 700
    assert kept["tax"] is shop.with_tax


@pytest.mark.parametrize(("name", "missing"), [("lambda", r"discount\.<locals>\.<lambda>"), ("local-class", "")])
def test_other_code_is_refused_with_its_name_and_the_remedy(stored, name, missing):
    with pytest.raises(RecoveryError, match=f"keeper/a: kept cannot be loaded: the code of .*{missing}.*a migration"):
        load(Keeper, stored(name))


def test_a_class_that_the_script_no_longer_has_is_refused(stored, monkeypatch):
    monkeypatch.delattr(shop, "Cart")
    with pytest.raises(RecoveryError, match="was pickled by another Python"):
        unpickle(stored("script"), allow_own_pickle())


def test_a_migration_rebuilds_a_lambda_from_what_it_had_captured(stored):
    def convert(kept):
        assert kept["price"].defaults == (1,)
        return kept | {"price": shop.discount(kept["price"].closure["percent"])}

    kept = migrated(stored("lambda"), convert)
    assert (kept["owner"], kept["price"](1000)) == ("ann", 750)


def test_a_migration_reads_the_objects_of_a_local_class(stored):
    assert migrated(stored("local-class"), lambda coupons: [coupon.code for coupon in coupons]) == ["SPRING"]


@pytest.mark.parametrize("name", ["lambda", "local-class"])
def test_a_migration_cannot_keep_missing_code(stored, name):
    with pytest.raises(RecoveryError, match=r"cannot be saved after its migrations: .*pickled by another Python"):
        migrated(stored(name), lambda kept: kept)
