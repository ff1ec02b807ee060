"""`examples/group_chat.py` and its page: in memory, under simulated failures, and on real processes."""

import asyncio
import re
import signal
import subprocess
import sys
from dataclasses import dataclass
from textwrap import indent

import pytest

from cleancut import Client, Context, handler, simulate
from cleancut.testing import Cluster
from examples.group_chat import (
    CHAT,
    MEMBERS,
    Answer,
    Ask,
    Begin,
    Expert,
    GetTranscript,
    Member,
    Moderator,
    Post,
    Question,
    Subscribe,
    Topic,
    Unsubscribe,
)
from simulations.commands.exits import EXIT_SAFETY
from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT, CliCluster

pytestmark = pytest.mark.timeout(300)

EXAMPLE = ROOT / "examples/group_chat.py"
PAGE = ROOT / "docs/reference/publish-subscribe.md"
WITH_ROOT = {**ENVIRONMENT, "PYTHONPATH": str(ROOT)}
QUESTIONS = 4


def agents():
    """Each agent gets a participant of its own."""
    return [Topic("chat"), Moderator("ann"), Expert("bob"), Member("cy")]


def question(number):
    return f"moderator/ann: What is {number} squared?"


def answer(number):
    return f"expert/bob: {number} squared is {number * number}."


def overtaking_answers(transcript):
    numbers = [number for number in range(1, QUESTIONS + 1) if answer(number) in transcript]
    return [number for number in numbers if question(number) not in transcript[: transcript.index(answer(number))]]


def assert_whole_chat(transcript, questions=QUESTIONS):
    numbers = range(1, questions + 1)
    assert [line for line in transcript if not line.startswith("expert/")] == [question(n) for n in numbers]
    assert [line for line in transcript if line.startswith("expert/")] == [answer(n) for n in numbers]
    assert overtaking_answers(transcript) == []


def assert_all_have_the_same_whole_chat(transcripts):
    assert_whole_chat(transcripts[0])
    assert transcripts == [transcripts[0]] * len(MEMBERS)


# --- in memory --------------------------------------------------------------------------------------------------------


@dataclass
class Joke(Post):
    """A type that neither the topic nor any member names."""

    text: str


async def test_a_topic_forwards_a_new_type_to_its_current_subscribers_and_names_the_real_publisher():
    received = []

    class Listener(Member, kind="listener"):
        @handler
        def on_joke(self, ctx: Context, joke: Joke) -> None:
            received.append((self.name, joke))

    async with Cluster(Topic("chat"), [Listener("dee"), Listener("eve")], Member("cy")) as cluster:
        for member in ("listener/dee", "listener/dee", "listener/eve", "member/cy"):
            await cluster.send(CHAT, Subscribe(member))
        await cluster.send(CHAT, Unsubscribe("listener/eve"))
        await cluster.send(CHAT, Joke("ha", publisher="expert/bob"))
        await cluster.idle()
        assert received == [("dee", Joke("ha", publisher="outside/ingest"))]
        assert cluster["member/cy"].transcript == ["outside/ingest: Joke"]


@pytest.mark.parametrize("durability", ["epoch", "turn"])
@pytest.mark.parametrize("victim", ["p1", "p2", "p3", "p4"])
async def test_a_crash_loses_no_post_and_no_stashed_question(victim, durability, tmp_path):
    async with Cluster(*agents(), local=str(tmp_path), durability=durability, raise_errors=True) as cluster:
        await cluster.client.ingest("moderator/ann", Begin(MEMBERS, QUESTIONS))
        await cluster.idle()
        assert cluster["expert/bob"].stash
        await cluster.epoch()
        await cluster.advance(0.25)

        await cluster.crash(victim)
        await (cluster.resume() if durability == "turn" else cluster.restore())
        await cluster.advance(5)

        assert_all_have_the_same_whole_chat([cluster[member].transcript for member in MEMBERS])
        assert cluster["expert/bob"].stash == []


async def test_the_team_is_quiet_between_two_questions_and_the_task_ends_after_the_last_answer(tmp_path):
    class Unhurried(Moderator, kind="moderator"):
        """The clock moves while an epoch is written, so the pause must be far longer than that."""

        @handler
        def on_ask(self, ctx: Context, ask: Ask) -> None:
            ctx.send(CHAT, Question(ask.number))
            if ask.number < ask.last:
                ctx.after("1h", Ask(ask.number + 1, ask.last))

    team = [Topic("chat"), Unhurried("ann"), Expert("bob"), Member("cy")]
    async with Cluster(*team, local=str(tmp_path), raise_errors=True) as cluster:
        await cluster.client.ingest("moderator/ann", Begin(MEMBERS, QUESTIONS), token="chat")
        await cluster.client.wait_quiet()
        assert question(2) not in cluster["member/cy"].transcript

        assert (await cluster.client.task("chat").wait(timeout=24 * 3600)).state == "done"
        assert_whole_chat(cluster["member/cy"].transcript)


async def test_a_schedule_outlives_its_task_and_waiting_for_timers_sees_its_end(tmp_path):
    class Scheduled(Moderator, kind="moderator"):
        @handler
        def on_begin(self, ctx: Context, begin: Begin) -> None:
            ctx.send(CHAT, Subscribe(self.id))
            ctx.every("1d", Ask(0, last=begin.questions), key="ask")

        @handler
        def on_ask(self, ctx: Context, ask: Ask) -> None:
            number = len(self.transcript) + 1
            ctx.send(CHAT, Question(number))
            if number == ask.last:
                ctx.cancel_timer("ask")

    async with Cluster(Topic("chat"), Scheduled("ann"), local=str(tmp_path), raise_errors=True) as cluster:
        await cluster.client.ingest("moderator/ann", Begin([], questions=2), token="chat")
        assert (await cluster.client.task("chat").wait()).state == "done"
        assert cluster["moderator/ann"].transcript == []

        await cluster.client.wait_quiet(timers=True, timeout=7 * 24 * 3600)
        assert cluster["moderator/ann"].transcript == [question(1), question(2)]


# --- under simulated failures -----------------------------------------------------------------------------------------

START = [("moderator/ann", Begin(MEMBERS, QUESTIONS))]


def transcripts_in(epoch):
    return [epoch.state(member)["transcript"] for member in MEMBERS]


def no_answer_overtakes_its_question(epoch):
    return not any(overtaking_answers(transcript) for transcript in transcripts_in(epoch))


def all_see_one_order(epoch):
    longest = max(transcripts_in(epoch), key=len)
    return all(transcript == longest[: len(transcript)] for transcript in transcripts_in(epoch))


def nothing_arrives_twice(epoch):
    return all(len(set(transcript)) == len(transcript) for transcript in transcripts_in(epoch))


def all_have_every_post(epoch):
    posts = {line(number) for line in (question, answer) for number in range(1, QUESTIONS + 1)}
    return all(set(transcript) == posts for transcript in transcripts_in(epoch))


@pytest.mark.thorough(but=["few"])
@pytest.mark.parametrize("seeds", [range(2), range(2, 40)], ids=["few", "many"])
def test_all_members_see_one_order_under_random_failures(seeds):
    simulate(
        agents,
        start=START,
        invariant=[no_answer_overtakes_its_question, all_see_one_order, nothing_arrives_twice],
        eventually=all_have_every_post,
        seeds=seeds,
    )


def broadcast(ctx, post):
    post.publisher = str(ctx.self_id)
    for member in MEMBERS:
        ctx.send(member, post)


class DirectModerator(Moderator, kind="moderator"):
    @handler
    def on_ask(self, ctx: Context, ask: Ask) -> None:
        broadcast(ctx, Question(ask.number))
        if ask.number < ask.last:
            ctx.after(0.2, Ask(ask.number + 1, ask.last))


class DirectExpert(Expert, kind="expert"):
    def answer(self, ctx, question):
        broadcast(ctx, Answer(question.number, question.number**2))


def direct_agents():
    """The naive variant, in which each publisher sends to the members itself."""
    return [Topic("chat"), DirectModerator("ann"), DirectExpert("bob"), Member("cy")]


SCENARIO = """
agents = "tests.e2e.manual.test_group_chat_example:{agents}"
start = "tests.e2e.manual.test_group_chat_example:START"
invariant = "tests.e2e.manual.test_group_chat_example:no_answer_overtakes_its_question"
eventually = "tests.e2e.manual.test_group_chat_example:all_have_every_post"
seeds = {seeds}

[[faults]]
kind = "partition"
target = "member/cy"
at = "1s"
duration = "2s"
"""


def simulate_partition(folder, make_agents, seeds):
    (folder / "chat.toml").write_text(SCENARIO.format(agents=make_agents.__name__, seeds=seeds))
    command = [sys.executable, "-m", "cleancut", "simulate", "run", "chat.toml"]
    return subprocess.run(command, cwd=folder, env=WITH_ROOT, capture_output=True, text=True, check=False)


@pytest.mark.thorough
def test_with_a_topic_no_answer_overtakes_its_question_after_a_partition(tmp_path):
    done = simulate_partition(tmp_path, agents, seeds=30)
    assert done.returncode == 0, done.stdout + done.stderr


def test_without_a_topic_an_answer_overtakes_its_question_after_a_partition(tmp_path):
    """More than a third of the seeds show it, and the command stops at the first."""
    done = simulate_partition(tmp_path, direct_agents, seeds=30)
    assert done.returncode == EXIT_SAFETY
    assert "no_answer_overtakes_its_question is broken" in done.stdout + done.stderr


# --- on real processes ------------------------------------------------------------------------------------------------

HOST = """
import asyncio, os, signal, sys
from cleancut import Context, Participant, handler
from examples import group_chat

folder, agent, fate = sys.argv[1:]

class Topic(group_chat.Topic, kind="topic"):
    @handler
    def on_post(self, ctx: Context, post: group_chat.Post) -> None:
        super().on_post(ctx, post)
        if fate == "dies" and post == group_chat.Answer(3, 9):
            os.kill(os.getpid(), signal.SIGKILL)

async def main():
    kind, name = agent.split("/")
    classes = {cls.kind: cls for cls in (Topic, group_chat.Moderator, group_chat.Expert, group_chat.Member)}
    async with Participant(classes[kind](name), id=name, folder=folder) as participant:
        await participant.wait_member()
        print("a member", flush=True)
        await asyncio.Event().wait()

asyncio.run(main())
"""


@pytest.mark.thorough
def test_a_chat_of_four_processes_continues_after_a_kill_of_the_topic(tmp_path):
    cluster = CliCluster(tmp_path / "chat", 1)

    def start(agent, fate="lives"):
        command = [sys.executable, "-c", HOST, str(cluster.folder), agent, fate]
        cluster.run(agent.partition("/")[2], command, until="a member")

    async def begin():
        async with Client(folder=cluster.folder) as team:
            await team.ingest("moderator/ann", Begin(MEMBERS, QUESTIONS), token="chat")

    async def transcripts():
        async with Client(folder=cluster.folder) as team:
            assert (await team.task("chat").wait(timeout=120)).state == "done"
            return [await team.call(member, GetTranscript()) for member in MEMBERS]

    try:
        cluster.start("c1")
        for member in MEMBERS:
            start(member)
        start(CHAT, "dies")
        asyncio.run(begin())
        assert cluster.running["chat"].wait(120) == -signal.SIGKILL
        cluster.end("chat")
        start(CHAT)
        assert_all_have_the_same_whole_chat(asyncio.run(transcripts()))
    finally:
        cluster.close()


KILLED_AT_THE_LAST_ANSWER = """
import asyncio, os, signal
from examples import group_chat

answer = group_chat.Expert.answer

def answer_or_die(self, ctx, question):
    if question.number == 3:
        os.kill(os.getpid(), signal.SIGKILL)
    answer(self, ctx, question)

group_chat.Expert.answer = answer_or_die
asyncio.run(group_chat.main())
"""


def test_the_program_prints_the_whole_chat_after_a_kill(tmp_path):
    command = [sys.executable, "-c", KILLED_AT_THE_LAST_ANSWER]
    assert subprocess.run(command, cwd=tmp_path, env=WITH_ROOT, check=False).returncode == -signal.SIGKILL

    output = subprocess.check_output([sys.executable, EXAMPLE], cwd=tmp_path, env=WITH_ROOT, text=True)
    *transcript, last = output.splitlines()
    assert_whole_chat(transcript, questions=3)
    assert last == "the chat is done"


def test_the_page_quotes_the_example():
    source = EXAMPLE.read_text("utf-8")
    blocks = re.findall(r"```py\n(.*?)```", PAGE.read_text("utf-8"), re.DOTALL)
    assert blocks
    for block in blocks:
        assert any(indent(block, " " * depth) in source for depth in (0, 4, 8)), block
