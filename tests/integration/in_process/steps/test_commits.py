"""`ctx.commit()`: a turn ends, and the next one begins for the same message."""

import asyncio
import contextlib
import logging

import pytest

from cleancut import Agent, Context, DidNotHappen, LocalProtocolError, Participant, Retry, Unsavable, handler, value
from cleancut.sinks import MemorySink
from cleancut.testing import Cluster
from tests.support.programs.long_turns import (
    WAYS,
    Block,
    Desk,
    Go,
    Line,
    Note,
    Worker,
    World,
    answer_all,
    interrupt,
    pay,
)
from tests.support.waiting import until

W = "worker/w"


def cluster_of(body, tmp_path, how="", **more):
    World.begin(body)
    durability = "turn" if how == "log" else "epoch"
    return Cluster(Worker("w"), Desk("d"), local=str(tmp_path), durability=durability, **more)


async def failure_of(body, tmp_path):
    async with cluster_of(body, tmp_path) as cluster:
        await cluster.send(W, Go())
        await cluster.idle()
        (letter,) = cluster.dead_letters
        return letter.reason


async def run(body, tmp_path):
    async with cluster_of(body, tmp_path) as cluster:
        await cluster.send(W, Go())
        await cluster.idle()
        assert [letter.reason for letter in cluster.dead_letters] == []
        return (await cluster.epoch()).state(W)


async def test_a_commit_takes_effect_while_the_caller_and_other_messages_wait(tmp_path):
    """A turn changes state, sends, sets a timer and emits, then commits and waits for an answer.

    An epoch taken during the wait shows what the commit has published. The work after the commit must be absent.
    """
    sink = MemorySink("out")

    async def body(agent, ctx):
        agent.at = 1
        await ctx.step(pay, "a")
        ctx.send("desk/d", Note("sent"))
        ctx.after(5, Note("timer"))
        ctx.emit(sink, "emitted")
        message = ctx.message_id
        await ctx.commit()
        agent.at = 2
        ctx.send("desk/d", Note("later"))
        return await ctx.ask("go on?"), ctx.committed, ctx.message_id == message

    async with cluster_of(body, tmp_path, sinks=[sink]) as cluster:
        reply = asyncio.create_task(cluster.participant_of(W).call(W, Go()))
        await until(cluster.questions)
        await cluster.send(W, Note("other"))
        await cluster.idle()
        epoch = await cluster.epoch()
        await cluster.idle()
        assert epoch.state(W)["at"] == 1
        assert epoch.state(W)["notes"] == []
        assert epoch.steps(W) == []
        assert [message for _, message in epoch.timers(W)] == [Note("timer")]
        assert cluster["desk/d"].got == ["sent"]
        assert sink.values == ["emitted"]
        assert not reply.done()
        await answer_all(cluster)
        assert await reply == "('yes', 1, True)"
        assert cluster[W].notes == ["other"]
        assert cluster.statistics()["mailbox_bytes"] == 0


@pytest.mark.parametrize("commit_first", [False, True])
@pytest.mark.parametrize("how", WAYS)
async def test_a_loop_continues_from_its_last_commit_and_does_everything_once(tmp_path, how, commit_first):
    """A loop commits in each of four rounds, and is interrupted in the third.

    A task, a timeout and a random generator live across its commits. No step, message or output may be lost or
    repeated.
    """
    sink = MemorySink("out")

    async def body(agent, ctx):
        assert ctx.committed <= agent.at + 1  # reading it declares that the state has the loop's position
        dice = ctx.random
        beat = asyncio.create_task(asyncio.sleep(3600))
        async with asyncio.timeout(3600):
            while agent.at < 4:
                if commit_first:
                    await ctx.commit()

                async def part():
                    return await ctx.step(pay, f"{agent.at} {ctx.uuid()}")

                await asyncio.gather(part(), part())
                await ctx.step(pay, f"{agent.at} {dice.random()}")
                await ctx.call("desk/d", Note(f"call {agent.at}"))
                ctx.send("desk/d", Note(f"send {agent.at}"))
                ctx.emit(sink, agent.at)
                if agent.at == 2:
                    await ctx.ask("go on?")
                agent.at += 1
                if not commit_first:
                    await ctx.commit()
        beat.cancel()
        return ctx.committed

    async with cluster_of(body, tmp_path, how, sinks=[sink]) as cluster:
        start = await cluster.epoch()
        await cluster.send(W, Go())
        await cluster.idle()
        asked = cluster.questions()
        ids = cluster["desk/d"].ids
        await interrupt(cluster, how, start)
        assert [question.token for question in cluster.questions()] == [entry.token for entry in asked]
        await answer_all(cluster)
        await cluster.epoch()
        await cluster.idle()
        assert cluster[W].results == ["4"]
        assert len(World.done) == len(set(World.done)) == len(set(World.tokens)) == 12
        desk = cluster["desk/d"]
        assert desk.got == [f"{what} {at}" for at in range(4) for what in ("call", "send")]
        assert desk.ids[: len(ids)] == ids
        assert len(set(desk.ids)) == 8
        assert sink.values == [0, 1, 2, 3]


async def test_a_step_cannot_be_awaited_across_a_commit(tmp_path):
    async def body(_agent, ctx):
        early = ctx.step(pay, "early")
        with contextlib.closing(early):  # or Python warns of it in whichever test collects the error
            await ctx.commit()
            await early

    assert "ctx.step(pay, ...) was never awaited" in await failure_of(body, tmp_path)
    assert World.done == []


async def test_each_turn_has_all_attempts_and_no_message_comes_between(tmp_path):
    async def body(agent, ctx):
        while ctx.committed < 6:
            agent.at += 1
            if agent.at > 1 and ctx.attempt < 3:
                raise RuntimeError("not yet")
            ctx.send(W, Note("own"))
            await ctx.commit()
        return agent.notes

    assert (await run(body, tmp_path))["results"] == ["[]"]


@pytest.mark.parametrize("with_step", [False, True])
async def test_a_handler_that_commits_and_fails_is_not_tried_forever(tmp_path, with_step):
    async def model():
        raise ConnectionError("down")

    async def body(agent, ctx):
        agent.at = ctx.committed * with_step
        await ctx.commit()
        await (ctx.step(model, repeatable=True) if with_step else model())

    async with cluster_of(body, tmp_path) as cluster:
        await cluster.send(W, Go())
        await cluster.idle()
        assert [letter.attempts for letter in cluster.dead_letters] == [3]


@pytest.mark.parametrize("how", ["log", "cut"])
async def test_a_dead_letter_is_retried_from_its_last_commit(tmp_path, how):
    """A turn pays, commits, calls, pays again and fails.

    It is interrupted as a dead letter and again during its retry. Neither payment nor the call may be repeated.
    """

    async def body(agent, ctx):
        if not ctx.committed:
            await ctx.step(pay, "first")
            await ctx.commit()
        await ctx.call("desk/d", Note("called"))
        await ctx.step(pay, "second")
        if not World.gate.is_set():
            raise RuntimeError("a bug")
        return await ctx.ask("go on?")

    async with cluster_of(body, tmp_path, how) as cluster:
        await cluster.send(W, Go())
        await cluster.idle()
        await interrupt(cluster, how, None)
        World.gate.set()
        assert await cluster.retry_dead_letters() == 1
        await cluster.idle()
        await interrupt(cluster, how, None)
        await answer_all(cluster)
        assert cluster[W].results == ["yes"]
        assert World.done == ["first", "second"]
        assert cluster["desk/d"].got == ["called"]
        assert (await cluster.epoch()).steps(W) == []


@pytest.mark.parametrize("fails", [False, True])
async def test_a_commit_that_is_repeated_by_mistake_does_not_repeat_a_step(tmp_path, fails):
    """The handler does not check `ctx.committed`, so its second run commits again and would pay again.

    The turn must park with the remedy. If an operator lets it go on, the commit is still refused.
    """

    async def body(agent, ctx):
        agent.at += 1
        await ctx.commit()
        await ctx.step(pay, "once")
        if fails and not World.gate.is_set():
            raise RuntimeError("a bug")
        await ctx.ask("go on?")

    async with cluster_of(body, tmp_path) as cluster:
        await cluster.send(W, Go())
        await cluster.idle()
        if not fails:
            await interrupt(cluster, "cut", None)
        (parked,) = cluster.participant_of(W).parked
        assert "if not ctx.committed" in parked.reason
        assert World.done == ["once"]
        assert cluster[W].at == 1
        World.gate.set()
        await cluster.settle(parked.token, DidNotHappen())
        await answer_all(cluster)
        (letter,) = cluster.dead_letters
        assert ("omitted-effect" if fails else "repeated-commit") in letter.reason
        assert (World.done, cluster[W].at) == (["once"], 1)


async def test_a_commit_waits_for_the_steps_questions_and_calls_of_other_tasks(tmp_path):
    """Three tasks each wait for something and then commit.

    One waits for a question, which stays open over an interruption. A commit before the answer would cut that task's
    work in half, so all three share one commit.
    """

    async def body(agent, ctx):
        async def part(name, begin):
            if name not in agent.notes:
                await begin()
                agent.notes.append(name)
                await ctx.commit()
            World.seen.append(sorted(agent.notes))

        await asyncio.gather(
            part("step", lambda: ctx.step(pay, 1)),
            part("call", lambda: ctx.call("desk/d", Note())),
            part("ask", lambda: ctx.ask("well?")),
        )
        return ctx.committed

    async with cluster_of(body, tmp_path) as cluster:
        await cluster.send(W, Go())
        await cluster.idle()
        assert (await cluster.epoch()).state(W)["notes"] == World.seen == []
        await interrupt(cluster, "cut", None)
        await answer_all(cluster)
        assert World.seen == [["ask", "call", "step"]] * 3
        assert World.done == ["1"]
        assert cluster[W].results == ["1"]


async def test_a_commit_in_the_middle_of_another_task_fails_the_turn(tmp_path):
    async def other(ctx):
        await ctx.step(pay, 1)
        await asyncio.sleep(0.05)

    reason = await failure_of(lambda _, ctx: asyncio.gather(other(ctx), ctx.commit()), tmp_path)
    assert "another task of its turn is still running after step pay" in reason


async def test_abandoned_step_does_not_match_a_step_after_a_commit(tmp_path):
    async def slow():
        World.done.append("begun")
        number = len(World.done)
        await World.gate.wait()
        return number

    async def body(_agent, ctx):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(ctx.step(slow, idempotent=True), 0.05)
        World.gate.set()
        await ctx.commit()
        return await ctx.step(slow, idempotent=True)

    assert (await run(body, tmp_path))["results"] == ["2"]


@pytest.mark.parametrize("size", [1, 3000])
async def test_references_to_state_work_across_commits(tmp_path, size, caplog):
    """A handler keeps references into a list and a keyed field, and changes them after each commit.

    If a commit replaced those objects with copies, the later changes would be lost.
    """

    async def body(agent, ctx):
        lines = agent.lines
        lines += [Line() for _ in range(size)]
        first = lines[0]
        last = lines[-1].words
        whole = agent.by_name["whole"] = Line()
        agent.by_name["part"] = Line()
        part = agent.by_name["part"].words
        for word in "abc":
            await ctx.commit()
            for words in (first.words, last, whole.words, part):
                words.append(word)
            lines.append(Line([word]))

    with caplog.at_level(logging.WARNING):
        state = await run(body, tmp_path)
    ends = [*"abc"] if size > 1 else [*"aabbcc"]
    words = [line["words"] for line in state["lines"]]
    assert words[0] == ends
    assert words[size - 1] == ends
    assert words[size:] == [["a"], ["b"], ["c"]]
    assert state["by_name"] == {"whole": {"words": [*"abc"]}, "part": {"words": [*"abc"]}}
    # On a slow machine the largest state holds the loop long enough for a warning.
    assert [record for record in caplog.records if record.name != "cleancut.participant.loop"] == []


@pytest.mark.parametrize("size", [1, 3000])
async def test_a_failure_undoes_what_was_changed_through_a_reference_since_the_commit(tmp_path, size):
    async def body(agent, ctx):
        if not ctx.committed:
            lines = agent.lines
            lines += [Line() for _ in range(size)]
            await ctx.commit()
            lines[0].words.append("of a failed run")
            lines.append(Line())
            raise RuntimeError("once")
        lines = agent.lines
        return len(lines), lines[0]

    assert (await run(body, tmp_path))["results"] == [f"({size}, Line(words=[]))"]


async def test_a_loop_over_keys_may_change_them_and_commit(tmp_path):
    async def body(agent, ctx):
        agent.by_name.update({name: Line() for name in "abc"})
        await ctx.commit()
        del agent.by_name["c"]
        await ctx.commit()
        for name in agent.by_name:
            del agent.by_name[name]
            agent.by_name[name * 2] = agent.by_name[name * 3] = Line()
            await ctx.commit()

    assert sorted((await run(body, tmp_path))["by_name"]) == ["aa", "aaa", "bb", "bbb"]


async def test_holding_too_many_values_across_a_commit_logs_a_warning(tmp_path, caplog):
    async def body(agent, ctx):
        held = {str(number): Line() for number in range(300)}
        agent.by_name.update(held)
        await ctx.commit()

    await run(body, tmp_path)
    assert "holds more than 256 values of self.by_name" in caplog.text


async def test_an_invalid_commit_is_refused_by_name(tmp_path):
    async def body(agent, ctx):
        async def inside():
            await ctx.commit()

        for repeatable in (False, True):
            with pytest.raises(LocalProtocolError, match=r"ctx.commit\(\) inside of step inside"):
                await ctx.step(inside, repeatable=repeatable, retry=Retry(attempts=1))
        agent.notes.append(object())
        with pytest.raises(Unsavable):
            await ctx.commit()
        agent.notes.pop()
        await ctx.commit()
        return ctx.committed

    assert (await run(body, tmp_path))["results"] == ["1"]
    assert World.done == []


async def test_an_on_demand_agent_commits_and_is_forgotten_only_at_the_end(tmp_path):
    async def body(agent, ctx):
        agent.at += 1
        await ctx.commit()
        ctx.forget()
        with pytest.raises(LocalProtocolError, match=r"after ctx.forget\(\)"):
            await ctx.commit()
        return agent.at

    World.begin(body)
    async with Cluster(hosts=[Worker], local=str(tmp_path), durability="turn") as cluster:
        assert [await cluster.call(W, Go()) for _ in range(2)] == ["1", "1"]


async def test_a_blocking_handler_commits(tmp_path):
    def body(agent, ctx):
        notes = agent.notes
        for number in range(ctx.committed, 3):
            notes.append(ctx.step(pay, number))
            if number == 1:
                ctx.ask("go on?")
            ctx.commit()

    async with cluster_of(body, tmp_path, "log") as cluster:
        await cluster.send(W, Block())
        await cluster.idle()
        await interrupt(cluster, "log", None)
        await answer_all(cluster)
        assert cluster[W].notes == ["paid 0", "paid 1", "paid 2"]
        assert World.done == [*"012"]


class Counter(Agent, kind="counter"):
    """Saves itself, and loops in its hooks."""

    def __init__(self, name):
        super().__init__(name)
        self.count = 0

    def capture(self):
        return {"count": self.count}

    def restore(self, state):
        self.count = state["count"]

    async def on_start(self, ctx: Context) -> None:
        while ctx.committed < 3:
            self.count += 1
            await ctx.step(pay, self.count)
            if self.count == 2:
                await ctx.ask("go on?")
            await ctx.commit()

    async def on_restored(self, ctx: Context, what) -> None:
        await ctx.commit()


@pytest.mark.parametrize("how", ["log", "cut"])
async def test_hooks_of_an_agent_that_captures_itself_commit(tmp_path, how):
    World.begin(None)
    async with Cluster(Counter("c"), local=str(tmp_path), durability="turn" if how == "log" else "epoch") as cluster:
        await cluster.idle()
        await interrupt(cluster, how, None)
        await answer_all(cluster)
        await interrupt(cluster, how, None)
        assert cluster["counter/c"].count == 3
        assert World.done == [*"123"]
        assert cluster.questions() == ()


class Looper(Agent, kind="looper"):
    at = value(int, default=0)

    @handler
    async def on_go(self, ctx: Context, go: Go) -> int:
        while not World.gate.is_set():
            await ctx.step(pay, self.at)
            self.at += 1
            await ctx.commit()
        return self.at


async def test_a_program_that_exits_gracefully_stops_a_loop_at_a_commit(tmp_path):
    World.begin(None)
    async with Participant(Looper("l"), folder=tmp_path) as host:
        await host.ingest("looper/l", Go())
        await until(lambda: len(World.done) > 20)
        await asyncio.wait_for(host.leave(), 10)
    World.gate.set()
    async with Participant(Looper("l"), folder=tmp_path) as host:
        done = await host.call("looper/l", Go())
    assert World.done == [str(number) for number in range(done)]
