"""Code that lacks a saved field keeps it for the code that has it."""

import msgspec
import pytest

from participant.agents.agent import Agent, handler
from participant.agents.migrations import SavedField, migration
from participant.snapshots.loading import load_agent
from participant.state.encoding.serializers import allow_own_pickle
from participant.state.fields import keyed, value
from protocol.errors import RecoveryError
from tests.agents_world import AgentWorld


class Add(msgspec.Struct):
    name: str


class OldCart(Agent, kind="cart"):
    items = value(int, default=0)

    @handler
    def on_add(self, ctx, add: Add):
        self.items += 1


class NewCart(OldCart, kind="cart"):
    coupon = value(str, default="")
    names = value(list[str], default=[])
    latest = keyed(str, int)
    never_set = value(int)

    @handler
    def on_add(self, ctx, add: Add):
        self.items += 1
        self.latest.pop(self.coupon, None)
        self.latest[add.name] = self.items
        self.coupon = add.name
        self.names.append(add.name)


class OtherCart(OldCart, kind="cart"):
    voucher = value(str, default="")


def deploy(world, cls):
    """A new process that loads an epoch of `world`."""
    deployed = AgentWorld(cls("a"))
    load_agent(deployed.host, world.epoch(9)["cart/a"], world.read, now=0, allowed=allow_own_pickle())
    return deployed


@pytest.mark.parametrize("serializer", ["msgpack", "json", "cloudpickle"])
def test_fields_survive_a_rollback_and_the_turns_of_the_old_code(serializer):
    old, new = (type("Cart", (cls,), {}, serializer=serializer) for cls in (OldCart, NewCart))
    world = AgentWorld(new("a"))
    world.handle(Add("tea"))
    world.epoch(1)
    world.handle(Add("jam"))
    for _ in range(2):
        world = deploy(world, old)
        world.epoch(1)
        world.handle(Add("ignored"))
    cart = deploy(world, new).host.agent
    assert (cart.items, cart.coupon, cart.names, dict(cart.latest)) == (4, "jam", ["tea", "jam"], {"jam": 2})
    assert not hasattr(cart, "never_set")


def test_a_preserved_field_is_written_once_and_lets_its_agent_sleep():
    world = AgentWorld(NewCart("a"))
    world.handle(Add("x" * 10_000))
    world = deploy(world, OldCart)
    world.epoch(1)
    world.handle(Add(""))
    world.epoch(2)
    assert world.written_bytes < 100
    assert world.capturer.rest(world.host)


def test_a_restore_to_before_the_field_discards_it():
    before = AgentWorld(OldCart("a"))
    world = deploy(AgentWorld(NewCart("a")), OldCart)
    world.epoch(1)
    load_agent(world.host, before.epoch(1)["cart/a"], before.read, now=0)
    assert [field.name for field in world.epoch(2)["cart/a"].fields] == ["items"]


def test_losing_one_field_and_gaining_another_needs_a_migration():
    with pytest.raises(RecoveryError, match=r"no field coupon.*new field voucher.*looks like a rename"):
        deploy(AgentWorld(NewCart("a")), OtherCart)


def test_what_an_undone_release_left_blocks_neither_a_new_field_nor_a_migration():
    class Migrated(OtherCart, kind="cart", state_version=2):
        @staticmethod
        @migration(1)
        def _unchanged(state):
            return state

    world = deploy(deploy(AgentWorld(NewCart("a")), OldCart), OtherCart)
    assert "coupon" in world.host.state.field_names()
    assert deploy(world, Migrated).host.state.field_names() == {"items", "voucher"}


@pytest.mark.parametrize(
    ("field", "reason"),
    [
        (SavedField("whole", "msgpack", [b"\x80"]), "capture"),
        (SavedField("value", "cloudpickle", [b"."]), "allow_cloudpickle"),
        (SavedField("value", "msgpack", [msgspec.msgpack.encode("b3:" + "0" * 64)]), "workspace"),
    ],
)
def test_a_field_that_is_more_than_its_bytes_is_refused(field, reason):
    with pytest.raises(RecoveryError, match=reason):
        AgentWorld(OldCart("a")).host.load({"items": SavedField("value", "msgpack", [b"\x01"]), "other": field})
