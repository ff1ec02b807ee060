"""Without turn logs, the stored history can be ahead of the newest epoch. The list of tasks shows no such end."""

from cleancut import Rejected, WorkflowContext, workflow
from tests.support.clusters.operator_world import shop
from tests.support.waiting import until

ENDED: list[str] = []


@workflow
async def raffle(ctx: WorkflowContext, name: str) -> None:
    ENDED.append(name)
    if name == "rejected":
        raise Rejected(name)


async def test_an_end_that_no_epoch_has_is_running_while_its_host_is_lost(tmp_path):
    async def states():
        return {task["token"]: task["state"] for task in (await world.made.get("/v1/tasks"))["tasks"]}

    async def run(name):
        await host.client.start(raffle, name, name)
        await until(lambda: name in ENDED)
        await host.wait_idle()

    ENDED.clear()
    async with shop(tmp_path) as world:
        host = await world.join("p1", hosts=[raffle])
        await run("old")
        await world.made.call("POST", "/v1/epochs", {"wait": True})
        await run("new")
        await run("rejected")
        history = host._running().history
        history._write_soon()  # as after 15 s without an epoch
        await until(lambda: not history._turns.all(), "the upload of the history")
        await world.crash("p1")
        assert await states() == {"raffle/old": "done", "raffle/new": "running", "raffle/rejected": "running"}
