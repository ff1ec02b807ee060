"""Code that lacks a saved field keeps it for the code that has it."""

import dataclasses
import enum
from functools import partial

import msgspec
import pydantic
import pytest

from participant.agents.agent import Agent, handler
from participant.agents.failures.policies import DeadLetter, RetryAfter
from participant.agents.persistence.migrations import SavedField, migration
from participant.agents.versions.catalog import encode_catalog
from participant.agents.versions.policy import MessageVersions
from participant.snapshots.loading import load_agent
from participant.state.encoding.serializers import allow_own_pickle
from participant.state.fields import keyed, value
from participant.state.held import commit_and_keep
from protocol.control.catalogs import Catalog, CatalogStatus
from protocol.errors import RecoveryError, Unsavable
from tests.support.fakes.agents_world import AgentWorld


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
    assert cart.items == 4
    assert cart.coupon == "jam"
    assert cart.names == ["tea", "jam"]
    assert dict(cart.latest) == {"jam": 2}
    assert not hasattr(cart, "never_set")


def test_a_preserved_field_is_written_once_and_lets_its_agent_sleep():
    world = AgentWorld(NewCart("a"))
    world.handle(Add("x" * 10_000))
    world = deploy(world, OldCart)
    world.epoch(1)
    world.handle(Add(""))
    world.epoch(2)
    assert world.written_bytes < 100
    assert world.capturer.try_evict(world.host)


def test_a_restore_to_before_the_field_discards_it():
    before = AgentWorld(OldCart("a"))
    world = deploy(AgentWorld(NewCart("a")), OldCart)
    world.epoch(1)
    load_agent(world.host, before.epoch(1)["cart/a"], before.read, now=0)
    assert [field.name for field in world.epoch(2)["cart/a"].fields] == ["items"]


def test_losing_one_field_and_gaining_another_needs_a_migration():
    with pytest.raises(RecoveryError, match=r"saved field 'coupon'.*new field 'voucher'.*looks like a rename"):
        deploy(AgentWorld(NewCart("a")), OtherCart)


def test_fields_left_by_a_reverted_release_block_neither_a_new_field_nor_a_migration():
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
def test_an_unknown_field_that_cannot_be_preserved_as_bytes_is_refused(field, reason):
    with pytest.raises(RecoveryError, match=reason):
        AgentWorld(OldCart("a")).host.load({"items": SavedField("value", "msgpack", [b"\x01"]), "other": field})


def model(name, fields):
    return pydantic.create_model(name, **{field: (declared, default) for field, declared, default in fields})


def cart_of(line):
    """A kind whose handler runs the agent's `action`."""

    class Cart(Agent, kind="cart"):
        lines = value(list[line], default=[])
        by_day = value(dict[int, list[line]], default={})
        by_name = keyed(str, line)
        removed = value(line | None, default=None)

        @handler
        def on_add(self, ctx, add: Add):
            self.action(self)

    return Cart


def run(world, action):
    world.host.agent.action = action
    turns = world.host.turns
    outcome = world.handle(Add(""))
    assert world.host.turns == turns + 1, outcome


@pytest.mark.parametrize("count", [3, 300])
@pytest.mark.parametrize("record", [dataclasses.make_dataclass, partial(msgspec.defstruct, rename="upper"), model])
def test_an_unknown_field_of_a_record_follows_it_through_changes_and_moves(record, count):
    old_line = record("Line", [("cents", int, 0)])
    new_line = record("Line", [("cents", int, 0), ("note", str, "")])
    lines = [new_line(cents=1, note=f"{number:100}") for number in range(count)]

    def fill(cart):
        cart.lines = lines
        cart.by_day = {1: lines}
        cart.by_name["tea"] = new_line(note="green")

    def change(cart):
        cart.removed = cart.lines.pop(0)
        cart.by_day[1].reverse()
        cart.by_name["tea"].cents += 1

    world = AgentWorld(cart_of(new_line)("a"))
    run(world, fill)
    world = deploy(world, cart_of(old_line))
    run(world, change)
    run(world, lambda cart: (cart.lines, cart.removed, cart.by_name["tea"]))
    run(world, change)
    run(world, lambda cart: cart.lines.extend([old_line(cents=1), old_line(cents=1)]))
    cart = deploy(world, cart_of(new_line)).host.agent
    assert cart.lines == [*lines[2:], new_line(cents=1), new_line(cents=1)]
    assert cart.removed == lines[1]
    assert cart.by_day == {1: lines}
    assert cart.by_name["tea"] == new_line(cents=2, note="green")


REBUILDS = {
    "dataclass": (dataclasses.make_dataclass, lambda line: dataclasses.replace(line, cents=2)),
    "frozen": (partial(msgspec.defstruct, frozen=True), lambda line: msgspec.structs.replace(line, cents=2)),
    "model": (model, lambda line: line.model_copy(update={"cents": 2})),
}


def rolled_back(record, *, taxed):
    """Old code with records of a release in which `taxed` defaults to True. Returns that release's class too."""
    new_line = record("Line", [("cents", int, 0), ("taxed", bool, True)])
    new = cart_of(new_line)
    old = cart_of(record("Line", [("cents", int, 0)]))
    old.failure = DeadLetter()

    def fill(cart):
        cart.lines = [new_line(taxed=taxed)]
        cart.by_name["tea"] = new_line(taxed=taxed)
        cart.removed = new_line(taxed=taxed)

    world = AgentWorld(new("a"))
    run(world, fill)
    world = deploy(world, old)
    catalogs = [CatalogStatus(Catalog(("cart",), encode_catalog([cls])), live=cls is old) for cls in (old, new)]
    MessageVersions([old], world.host.registry).update(catalogs, 0)
    return world, new


@pytest.mark.parametrize("kind", REBUILDS)
@pytest.mark.parametrize(
    "change",
    [
        lambda cart, rebuild: cart.lines.append(rebuild(cart.lines.pop())),
        lambda cart, rebuild: cart.by_name.update(tea=rebuild(cart.by_name["tea"])),
        lambda cart, rebuild: cart.lines.append(rebuild(cart.by_name.pop("tea"))),
        lambda cart, rebuild: setattr(cart, "removed", rebuild(cart.removed)),
    ],
)
def test_a_turn_that_rebuilds_a_record_waits_unless_the_unknown_field_has_its_default(kind, change):
    record, rebuild = REBUILDS[kind]
    action = partial(change, rebuild=rebuild)
    run(rolled_back(record, taxed=True)[0], action)

    world, new = rolled_back(record, taxed=False)
    world.host.agent.action = action
    outcome = world.handle(Add(""))
    assert isinstance(outcome, RetryAfter)
    assert "taxed" in outcome.reason
    host = deploy(world, new).host
    cart = host.agent
    assert [line.taxed for line in (*cart.lines, cart.by_name["tea"], cart.removed)] == [False] * 3
    assert len(host.mailbox) == 1


@pytest.mark.parametrize("kind", REBUILDS)
def test_a_turn_may_delete_or_move_a_record_with_an_unknown_value(kind):
    world, new = rolled_back(REBUILDS[kind][0], taxed=False)
    run(world, lambda cart: (cart.lines.clear(), cart.by_name["tea"], cart.removed))
    run(world, lambda cart: cart.lines.extend([cart.by_name.pop("tea"), cart.removed]))
    assert [line.taxed for line in deploy(world, new).host.agent.lines] == [False, False]


def test_a_commit_inside_a_turn_loses_no_unknown_value_either():
    record, rebuild = REBUILDS["dataclass"]
    host = rolled_back(record, taxed=False)[0].host
    host.state.begin()
    host.agent.removed = rebuild(host.agent.removed)
    with pytest.raises(Unsavable, match="taxed"):
        commit_and_keep(host.state)


def test_a_state_type_that_cannot_be_described_still_has_a_catalog():
    marker = enum.Enum("Marker", {"ANY": object()})

    class Cart(Agent, kind="cart", serializer="cloudpickle"):
        line = value(model("Line", [("marker", marker, marker.ANY)]))

    assert encode_catalog([Cart])
