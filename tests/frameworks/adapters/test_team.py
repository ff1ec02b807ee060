"""One team of LangGraph, pydantic-ai and the OpenAI Agents SDK in three processes, which call each other."""

import secrets
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import pairwise

import pytest

from cleancut import BlockingClient, History
from tests.support.clusters.cli_cluster import CliCluster
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(600)

PLANS = {
    "party": [[("ask_buyer", {"request": "shop"})], [("do", {"what": "bill"})]],
    "shop": [[("do", {"what": "tea"}), ("ask_courier", {"request": "deliver"})]],
    "deliver": [[("do", {"what": "van"})], [("ask_desk", {"request": "note"})]],
}
CALLS = {
    "desk": ["party #0", "note #0", "party #1", "bill", "party #2"],
    "buyer": ["shop #0", "tea", "shop #1"],
    "courier": ["deliver #0", "van", "deliver #1", "deliver #2"],
}
"""The calls of models and tools that each process makes for one party."""
MAKER = {call: name for name, calls in CALLS.items() for call in calls}
AGENTS = ("desk/ann", "buyer/ann", "courier/ann", "desk/notes")


def script(call):
    """Each text ends with a random word, so an answer that was paid twice differs."""
    plan = PLANS.get(call.said, [])
    return plan[call.round] if call.round < len(plan) else f"{' '.join(call.results)} [{secrets.token_hex(4)}]".strip()


class Team:
    def __init__(self, rig, stack, name, durability):
        self.rig = rig
        self.durability = durability
        self.members = {}
        self.cluster = stack.enter_context(closing(CliCluster(rig.folder / name, 1, "--cluster", name)))
        self.client = stack.enter_context(BlockingClient(folder=self.cluster.folder))
        stack.callback(lambda: [member.kill() for member in self.members.values()])

    def begin(self):
        config = self.cluster.folder / "c1.toml"
        policy = f'[policy]\ndurability = "{self.durability}"\nmax_rollbacks = 0\n'
        config.write_text(config.read_text().partition("[policy]")[0] + policy)
        self.cluster.start("c1")
        self.start(*CALLS)
        block_until(
            lambda: self.runs() and all("is a member" in member.output for member in self.members.values()), "the team"
        )

    def start(self, *names):
        for name in names:
            arguments = str(self.cluster.folder), name, self.durability
            self.members[name] = self.rig.start("tests.frameworks.programs.team_programs:member", *arguments)

    def runs(self):
        for member in self.members.values():
            assert not member.ended(), member.output
        return True

    def says(self, *words):
        done = self.cluster.cleancut(*words)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def histories(self):
        return {agent: self.client.call(agent, History()) for agent in AGENTS}


@pytest.fixture
def stack(rig):
    rig.model.script = script
    with ExitStack() as made:
        yield made


def answered(rig):
    return rig.model_calls() + rig.tool_calls()


def order(stack, team):
    pool = ThreadPoolExecutor()
    stack.callback(pool.shutdown, wait=False)
    return pool.submit(team.client.call, "desk/ann", "party", token="1", timeout=500)


def test_a_kill_in_any_call_of_the_team_repeats_only_that_call(rig, stack):
    """With durability ``epoch`` each kill takes all three back, so the callers that wait run again, too."""
    team = Team(rig, stack, "shop", "epoch")
    team.begin()
    cut = lambda: rig.model_calls("cut") + rig.tool_calls("cut")  # noqa: E731
    rig.hold(lambda label: label not in cut())
    reply = order(stack, team)
    while block_until(lambda: team.runs() and (rig.held or reply.done()), "a call") and not reply.done():
        if answered(rig)["shop #0"] and "tea" not in cut():
            block_until(lambda: len(rig.held) == 2, "both calls that are made side by side")
        names = {MAKER[rig.label(call)] for call in rig.held}
        if "van" in map(rig.label, rig.held):
            # The rollback would rightly interrupt the buyer's call beside it. `kill` waits for those that it kills.
            block_until(lambda: answered(rig)["tea"], "the tea")
            names.add("buyer")
        rig.kill(*(team.members[name] for name in names))
        team.start(*names)
    assert answered(rig) == cut() == dict.fromkeys(MAKER, 1)
    said = team.histories()
    assert reply.result() == said["desk/ann"][-1].text
    for caller, called in pairwise(AGENTS):
        assert [line.role for line in said[called]].count("user") == 1
        assert said[called][-1].text in [line.text for line in said[caller] if line.role == "result"]


@pytest.mark.thorough
def test_a_team_epoch_can_be_inspected_restored_and_forked(rig, stack):
    team = Team(rig, stack, "shop", "turn")
    team.begin()
    rig.hold("note #0")
    reply = order(stack, team)
    block_until(lambda: team.runs() and rig.held and answered(rig)["tea"], "three agents wait for the fourth")
    team.says("epoch", "trigger", "--name", "middle")
    rig.kill(*team.members.values())
    rig.hold(None)
    team.start(*CALLS)
    block_until(lambda: team.runs() and reply.done(), "the reply")
    said = team.histories()
    assert reply.result() == said["desk/ann"][-1].text
    team.says("epoch", "trigger", "--name", "end")

    for agent, lines in said.items():
        shown = team.says("epoch", "state", "end", agent)
        for line in lines:
            assert line.role == "call" or line.text in shown, shown

    assert "deliver" in team.says("epoch", "state", "middle", "courier/ann")

    assert "3 participants back at epoch" in team.says("epoch", "restore", "middle", "--yes")
    block_until(lambda: team.histories() == said, "the team comes to the same end")

    fork = Team(rig, stack, "try", "turn")
    team.says("epoch", "fork", "end", "--into", str(fork.cluster.folder))
    fork.begin()
    assert fork.histories() == said
    fork.client.ingest("courier/ann", "deliver")
    block_until(lambda: "DryRun" in fork.members["courier"].output, "the fork refuses to ask the model")
    assert team.histories() == said
    assert answered(rig) == dict.fromkeys(MAKER, 1)
    assert rig.model_calls("cut") + rig.tool_calls("cut") == {"note #0": 1}

    # This one begins in the middle of the turns, and may ask the model.
    rig.kill(*fork.members.values())
    live = Team(rig, stack, "live", "turn")
    team.says("epoch", "fork", "middle", "--into", str(live.cluster.folder), "--do-repeatable")
    live.begin()
    block_until(lambda: live.runs() and len(live.histories()["desk/ann"]) == len(said["desk/ann"]), "the turns end")
    assert live.client.call("desk/ann", "And now?") == live.histories()["desk/ann"][-1].text
    assert answered(rig)["And now? #0"] == 1
    assert team.histories() == said
