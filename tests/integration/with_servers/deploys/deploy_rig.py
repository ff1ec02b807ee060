"""Runs a version of an application beside a real coordinator."""

from __future__ import annotations

from contextlib import AsyncExitStack, asynccontextmanager

from participant import Agent, Participant
from participant.sinks import MemorySink
from tests.integration.coordinators import CLUSTER
from tests.support.abrupt import AbruptParticipant
from tests.support.waiting import until


def make(made, name: str, agent: Agent, sink: MemorySink, local, **settings) -> Participant:
    return AbruptParticipant(
        agent,
        id=name,
        cluster=CLUSTER,
        coordinators=[coordinator.http for coordinator in made.coordinators],
        store=made.store_url,
        secret_file=str(made.secret_file),
        local=str(local),
        sinks=[sink],
        **settings,
    )


@asynccontextmanager
async def running(made, sink: MemorySink, local, *agents: Agent, **settings):
    async with AsyncExitStack() as stack:
        found = []
        for number, agent in enumerate(agents, 1):
            found.append(await stack.enter_async_context(make(made, f"p{number}", agent, sink, local, **settings)))
        yield found


async def connected(made, participants) -> None:
    """Until these processes have sessions of their own: those of their predecessors have ended."""
    sessions = [await until(lambda one=one: one.session, f"{one.id} is registered") for one in participants]

    async def there() -> bool:
        listed = (await made.get("/v1/participants"))["participants"]
        return {row["session"] for row in listed if row["state"] in {"joining", "member"}} == set(sessions)

    await until(there, "only these are here")
