"""With its log in PostgreSQL, a host vanishes with its disk."""

import shutil

import pytest

from participant import Context, handler, workspace
from tests.integration.with_servers.recovery.lost_hosts_rig import Guest, Order, open_shop, short_leases, vanish
from tests.support.folders import read
from tests.support.programs.generated_files import append
from tests.support.waiting import until

__all__ = ["short_leases"]  # Imported fixtures.


class Writer(Guest, kind="guest"):
    files = workspace("projects/{name}")

    @handler
    async def on_order(self, ctx: Context, order: Order) -> list[str]:
        await ctx.step(append, self.files / "orders", order.name)
        if order.asks:
            await ctx.ask(order.name, answer=str)
        return (self.files / "orders").read_text().split()


@pytest.mark.thorough(but=["turn"])
@pytest.mark.parametrize("durability", ["turn", "epoch"])
async def test_another_host_continues_with_files_that_no_epoch_had(tmp_path, log_url, monkeypatch, durability):
    monkeypatch.chdir(tmp_path)
    async with open_shop(tmp_path, log_url, durability) as shop:
        a = await shop.start("a", guest=Writer)
        await a.ingest("guest/ann", Order("tea"), token="tea")
        await a.ingest("guest/ann", Order("milk", asks=True), token="milk")
        await until(a.questions)
        await vanish(a)
        shutil.rmtree("projects")
        b = await shop.start("b", guest=Writer)
        await shop.has_left("a")
        await b.answer((await until(b.questions))[0].token, "yes")
        await until(lambda: not b.questions())
        await b.ingest("guest/ann", Order("jam"), token="jam")
        await until(lambda: read(tmp_path / "projects") == {"ann/orders": b"tea milk jam "})
