"""Two releases of one kind in a cluster, rolled forward and back by crashing and restarting its participants."""

import pytest

from cleancut import CallFailed, Context, Say, handler
from cleancut.testing import Cluster
from participant.agents.messaging.messages import MessageRegistry
from protocol.limits import ROLLOUT_GRACE_NS
from tests.support.programs.mixed_versions_program import Forward, NewTill, NewTotals, OldTill, Refund, Voucher

AFTER_GRACE = ROLLOUT_GRACE_NS / 1e9 + 1


async def deploy(cluster, participant, till):
    await cluster.idle()
    await cluster.crash(participant)
    cluster._crashed[participant] = (till,)
    cluster._kinds = {"till": type(till)}
    cluster._registry = MessageRegistry()
    await cluster.resume()
    await cluster.idle()


def held(cluster):
    alerts = (participant._running().alerts.collect() for participant in cluster.participants.values())
    return [alert.agent for found in alerts for alert in found.listed if alert.kind == "held-message"]


@pytest.fixture
async def cluster(tmp_path):
    """p1 has the old release, and p2 the new one."""
    groups = [OldTill("a")], [OldTill("canary")]
    async with Cluster(*groups, local=str(tmp_path), durability="turn") as started:
        await deploy(started, "p2", NewTill("canary"))
        yield started


async def test_a_held_message_keeps_its_place_through_an_epoch_and_a_restart(cluster):
    await cluster.call("till/canary", Forward("till/a"))
    await cluster.idle()
    await cluster.send("till/a", Refund("later"))
    await cluster.advance(AFTER_GRACE)
    await cluster.epoch()
    await deploy(cluster, "p1", OldTill("a"))
    assert held(cluster) == ["till/a"]
    assert cluster["till/a"].paid == []
    await deploy(cluster, "p1", NewTill("a"))
    assert held(cluster) == []
    assert cluster["till/a"].paid == [5, 900]


async def test_cancelling_a_held_message_releases_its_agent(cluster):
    await cluster.send("till/a", Voucher("x"), token="voucher")
    await cluster.idle()
    assert held(cluster) == ["till/a"]
    await cluster.cancel("till/a", "voucher")
    assert await cluster.call("till/a", Refund("later")) == 900
    assert not held(cluster)


async def test_after_an_undone_rollout_a_timer_that_blocks_nothing_waits_for_the_next_one(cluster):
    await cluster.call("till/canary", Forward())
    await deploy(cluster, "p2", OldTill("canary"))
    await cluster.advance(61)
    assert held(cluster) == ["till/canary"]
    assert cluster.dead_letters == ()
    await cluster.epoch()
    await deploy(cluster, "p2", NewTill("canary"))
    # The crash may come before the log is based on that epoch. Its replay then sets the timer by the real clock.
    await cluster.advance(61)
    assert cluster["till/canary"].paid == [7]


@pytest.mark.parametrize("work_comes_late", [False, True])
async def test_after_an_undone_rollout_a_message_that_blocks_work_is_set_aside_for_the_next(cluster, work_comes_late):
    await cluster.call("till/canary", Forward("till/a"))
    await deploy(cluster, "p2", OldTill("canary"))
    if work_comes_late:
        await cluster.advance(AFTER_GRACE)
    await cluster.send("till/a", Refund("later"))
    await cluster.idle()
    if not work_comes_late:
        assert held(cluster) == ["till/a"]
        await cluster.advance(AFTER_GRACE)
    (letter,) = cluster.dead_letters
    assert "(cents)" in letter.reason
    assert cluster["till/a"].paid == [900]
    await deploy(cluster, "p1", OldTill("a"))
    assert len(cluster.dead_letters) == 1
    for _ in range(2):
        await deploy(cluster, "p1", NewTill("a"))
        assert cluster["till/a"].paid == [900, 5]
        assert cluster.dead_letters == ()


async def test_after_an_undone_rollout_a_caller_is_told(cluster):
    await deploy(cluster, "p2", OldTill("canary"))
    await cluster.advance(AFTER_GRACE)
    with pytest.raises(CallFailed, match=r"rollout was undone.*no handler for Voucher"):
        await cluster.call("till/a", Voucher("x"))
    await deploy(cluster, "p1", NewTill("a"))
    assert cluster["till/a"].codes == []


@pytest.mark.parametrize("epoch_by", ["nobody", "new code", "old code"])
async def test_old_code_replays_and_preserves_the_logged_changes_of_new_fields(cluster, epoch_by):
    await cluster.call("till/canary", Voucher("x"))
    if epoch_by == "new code":
        await cluster.epoch()
    await cluster.call("till/canary", Voucher("x"))
    await deploy(cluster, "p2", OldTill("canary"))
    if epoch_by == "old code":
        await cluster.epoch()
    await cluster.call("till/canary", Refund("a"))
    await deploy(cluster, "p2", NewTill("canary"))
    assert await cluster.call("till/canary", Voucher("x")) == [3, 3]
    assert cluster["till/canary"].paid == [900]
    assert cluster["till/canary"].totals == NewTotals(refunds=1, vouchers=3)


async def test_a_timer_that_only_the_other_release_handles_is_accepted(tmp_path):
    class EagerTill(OldTill, kind="till"):
        @handler
        def on_say(self, ctx: Context, say: Say) -> None:
            ctx.after(60, Voucher(say.text))

    groups = [EagerTill("a")], [EagerTill("canary")]
    async with Cluster(*groups, local=str(tmp_path), durability="turn") as cluster:
        with pytest.raises(CallFailed, match="unhandled-timer"):
            await cluster.call("till/a", Say("before the rollout"))
        await deploy(cluster, "p2", NewTill("canary"))
        await cluster.call("till/a", Say("during the rollout"))
        await cluster.advance(61)
        assert held(cluster) == ["till/a"]
