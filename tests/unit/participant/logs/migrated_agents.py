"""An agent whose logged turns were made by an earlier version of its code."""

from participant import migration
from tests.support.fakes.turnlog_world import Worker, World

ORDERS = ("count", "name", "append", "append", "edit", "shrink", "table", "note", "key", "unkey", "clear", "keynote")


class InCents(Worker, kind="worker", state_version=2):
    @staticmethod
    @migration(1)
    def _to_cents(state):
        return {**state, "count": 100 * state["count"]}


def world_of(cls, *, logged=True):
    return World(logged=logged, made=[cls("a")])


def do(world, *orders, agent="worker/a"):
    world.arrive(agent, orders)
    assert world.run(agent)
    world.flush()


def fields(world):
    agent = world.hosts["worker/a"].agent
    plain = {name: getattr(agent, name, None) for name in ("count", "name", "items", "table", "note")}
    return plain | {"numbers": dict(agent.numbers), "notes": dict(agent.notes)}
