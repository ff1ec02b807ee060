"""The command line of an operator against real coordinators, participants and disks: doubt, questions, histories."""

import asyncio
import json
import signal
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.commands.operator_cli import cleancut
from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT
from tests.support.clusters.operator_world import Ask, Buyer, Order, Shop, shop
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(180)


async def test_steps_are_previewed_and_settled_by_filter(tmp_path: Path) -> None:
    """Three steps are in doubt and one has diverged, and a filter selects two of them.

    A preview, an unconfirmed command and a result of the wrong type must settle nothing, because a decision is final.
    """
    async with shop(tmp_path) as world:
        buyers = {name: Buyer(name) for name in ("eu-1", "eu-2", "eu-diverged", "us")}
        host = await world.join("p1", *buyers.values())
        for name in buyers:
            await host.ingest(f"buyer/{name}", Order(name, "diverge" if name == "eu-diverged" else "lost"))
        await world.in_doubt(4)
        settle = ("steps", "settle", "--agent", "buyer/eu-*", "--step", "charge")

        preview = (await cleancut(world, *settle, "--did-not-happen", "--check", "--yes", "--json")).document
        assert sorted(row["agent"] for row in preview["effects"]) == ["buyer/eu-1", "buyer/eu-2"]
        assert preview["skipped"] == 1
        assert (await cleancut(world, *settle, "--did-not-happen")).code == 6, "a script must say --yes"
        assert (await cleancut(world, "steps", "settle", "--did-not-happen", "--yes")).code == 2
        wrong_type = await cleancut(world, *settle, "--result", "7", "--yes", "--json")
        assert wrong_type.code == 1
        assert len(wrong_type.document["failed"]) == 2
        await world.in_doubt(4)

        ended = await cleancut(world, *settle, "--did-not-happen", "--yes")
        assert ended.code == 0
        assert ended.out.splitlines()[-1] == "settled 2 steps"
        assert (await cleancut(world, "steps", "settle", "--all", "--take-recorded", "--yes")).code == 0
        await until(lambda: [buyer.receipts for buyer in buyers.values()] == [[2], [2], [1], []])
        assert [row["agent"] for row in await world.in_doubt()] == ["buyer/us"]


async def test_several_tokens_are_settled_together_unless_one_is_unknown(tmp_path: Path) -> None:
    async with shop(tmp_path) as world:
        host = await world.join("p1", *map(Buyer, "abc"))
        for name in "abc":
            await host.ingest(f"buyer/{name}", Order(name, "lost"))
        first, second, third = (row["token"] for row in await world.in_doubt(3))
        settle = ("steps", "settle", "--did-not-happen", "--yes", "--json", first)

        assert (await cleancut(world, *settle, "f" * 32)).code == 3
        settled = (await cleancut(world, *settle, second[:12])).document["settled"]
        assert set(settled) == {first, second}
        assert [row["token"] for row in await world.in_doubt()] == [third]


@pytest.mark.thorough
async def test_an_operator_settles_a_waiting_step_and_a_second_decision_is_refused(tmp_path: Path) -> None:
    """One charge is in doubt, and an operator finds and settles it with the command.

    Wrong decisions and a viewer's are refused. Repeating the decision is harmless, and contradicting it is refused.
    """
    async with shop(tmp_path) as world:
        buyer = Buyer("a")
        one = await world.join("p1", buyer)
        assert (await cleancut(world, "steps", "list", "--in-doubt")).out == "nothing is in doubt\n"
        await one.ingest("buyer/a", Order("o1"))
        (row,) = await world.in_doubt()
        token = row["token"]

        async def status() -> Any:
            found = await cleancut(world, "status")
            return "1 agent for a decision: buyer/a (in-doubt)" in found.out

        await until(status, "the status says who waits")
        assert "buyer/a (in-doubt)" in (await cleancut(world, "participants")).out
        assert f"in-doubt: charge ({token})" in (await cleancut(world, "agent", "list")).out
        listed = await cleancut(world, "steps", "list", "--in-doubt", "--json")
        assert [effect["token"] for effect in listed.document["effects"]] == [token]
        offline = await cleancut(world, "steps", "list", "--in-doubt", "--local", str(world.local), "--json")
        assert [effect["token"] for effect in offline.document["effects"]] == [token]

        for arguments, code, said in [
            (("steps", "settle", "f" * 32, "--did-not-happen"), 3, "there is no effect"),
            (("steps", "settle", token, "--result", '"paid"'), 2, "The result must be an object"),
            (("steps", "settle", token, "--take-recorded"), 6, "no result"),
            (("questions", "answer", token, "true"), 3, "there is no question"),
        ]:
            ended = await cleancut(world, *arguments)
            assert ended.code == code, (arguments, ended.err)
            assert said in ended.err, (arguments, ended.err)
        viewer = tmp_path / "viewer.token"
        viewer.touch(mode=0o600)
        viewer.write_text(world.made.keys.token("viewer"))
        with_viewer = ("--token", str(viewer))
        assert (await cleancut(world, "steps", "list", *with_viewer)).code == 0
        ended = await cleancut(world, "steps", "settle", token, "--did-not-happen", *with_viewer)
        assert ended.code == 6

        ended = await cleancut(world, "steps", "settle", token, "--result", '{"number": 7}')
        assert ended.code == 0
        assert ended.out == "charge of buyer/a: done (settled)\n"
        await until(lambda: buyer.receipts == [7], "the agent continued")
        ended = await cleancut(world, "steps", "settle", token, "--result", '{"number": 7}')
        assert ended.code == 0
        assert ended.out == "charge of buyer/a: done (settled) already\n"
        ended = await cleancut(world, "steps", "settle", token, "--did-not-happen")
        assert ended.code == 6
        assert "settled it, and that outcome is final" in ended.err
        assert buyer.calls == ["o1"]


@pytest.mark.thorough
async def test_a_question_is_answered_once_from_the_command_line(tmp_path: Path) -> None:
    async with shop(tmp_path) as world:
        buyer = Buyer("a")
        one = await world.join("p1", buyer)
        await one.ingest("buyer/a", Ask("Ship it?"))
        (row,) = await world.open_questions()
        assert "Ship it?" in (await cleancut(world, "questions", "list")).out
        offline = await cleancut(world, "questions", "list", "--local", str(world.local / "p1"))
        assert row["token"] in offline.out
        assert (await cleancut(world, "questions", "answer", row["token"], '"yes"')).code == 2
        ended = await cleancut(world, "questions", "answer", row["token"], "true")
        assert ended.code == 0
        assert ended.out == "buyer/a has its answer: Ship it?\n"
        await until(lambda: buyer.answers == [True], "it continued")
        assert (await cleancut(world, "questions", "answer", row["token"], "false")).code == 6
        assert (await cleancut(world, "questions", "list")).out == "no question is open\n"


@pytest.mark.thorough
async def test_a_history_is_read_at_any_coordinator_and_from_the_store_when_none_runs(tmp_path: Path) -> None:
    async with shop(tmp_path, 3) as world:
        participant = await world.join("p1", Buyer("a"))
        await participant.ingest("buyer/a", Order("4711", "works"), token="order 4711")
        await participant.wait_idle()
        answers = [
            await world.call("GET", "/v1/tasks/order%204711", at=coordinator) for coordinator in world.made.coordinators
        ]
        assert answers == [answers[0]] * 3
        assert answers[0][1]["turns"][0]["steps"][0]["result"] == {"number": 1, "note": ""}
        edges = [{"source": "outside", "target": "buyer", "messages": 1}]
        assert (await world.call("GET", "/v1/graph"))[1]["edges"] == edges
        assert (await cleancut(world, "epoch", "trigger")).code == 0
        assert (await world.call("GET", "/v1/graph"))[1]["edges"] == edges
    stopped = {"CLEANCUT_STORE": world.made.store_url, "CLEANCUT_COORDINATORS": world.made.coordinators[0].http}
    command = (sys.executable, "-m", "coordinator.cli", "task", "show", "order 4711", "--json")
    child = await asyncio.create_subprocess_exec(
        *command, cwd=ROOT, env=ENVIRONMENT | stopped, stdout=asyncio.subprocess.PIPE
    )
    stored = json.loads((await child.communicate())[0])
    assert [missing["participant"] for missing in stored["unanswered"]] == ["p1"], "the store does not have its log"
    assert stored | {"unanswered": []} == answers[0][1]


@pytest.mark.thorough
async def test_agent_history_is_readable_over_the_api_and_from_a_dead_hosts_disk(tmp_path: Path) -> None:
    async with shop(tmp_path, keep_history_ms=0) as world:
        await world.join("p1", Buyer("a"))
        ended = await cleancut(world, "agent", "history", "buyer/a")
        assert ended.code == 6
        assert "keeps no turn log" in ended.err
        await world.log_turns("p1", "buyer/a", 4)
        live = await cleancut(world, "agent", "history", "buyer/a", "--json")
        assert [turn["outcome"] for turn in live.document["turns"]] == ["committed"] * 4 + ["dead-letter"]
        assert (await cleancut(world, "agent", "history", "buyer/nobody")).code == 3
        await world.crash("p1")

        async def lost() -> bool:
            return (await cleancut(world, "agent", "history", "buyer/a", "--timeout", "0.5")).code == 5

        await until(lost, "p1 is lost")
        offline = await cleancut(world, "agent", "history", "buyer/a", "--local", str(world.local), "--json")
        assert [
            (turn_record["number"], turn_record["outcome"], turn_record.get("outputs", []))
            for turn_record in offline.document["turns"]
        ] == [
            (turn_record["number"], turn_record["outcome"], turn_record["outputs"])
            for turn_record in live.document["turns"]
        ]

        async def said() -> bool:
            found = await cleancut(world, "steps", "list", "--in-doubt")
            return "p1 is not in this list: it is lost" in found.err

        await until(said, "the list says whose part is missing")


@pytest.mark.thorough
async def test_without_a_quorum_no_empty_in_doubt_list_is_reported(tmp_path: Path) -> None:
    async with shop(tmp_path, 3) as world:
        leader = await world.made.leader()
        assert (await cleancut(world, "steps", "list")).code == 0
        await leader.end(signal.SIGKILL)
        others = [coordinator for coordinator in world.made.coordinators if coordinator.running]
        await others[0].end(signal.SIGKILL)
        ended = await cleancut(world, "steps", "list", "--in-doubt", "--timeout", "4")
        assert ended.code == 5
        assert ended.out == ""


class Victim:
    """A participant in a process of its own, which is killed and started again."""

    def __init__(self, world: Shop, folder: Path, name: str, *agents: str) -> None:
        self.world = world
        self.bank = folder / "bank"
        self.bank.mkdir(exist_ok=True)
        made = world.made
        self._arguments = [
            name,
            ",".join(agents),
            ",".join(coordinator.http for coordinator in made.coordinators),
            made.store_url,
            str(made.secret_file),
            str(world.local),
            str(self.bank),
        ]
        self._child: asyncio.subprocess.Process | None = None

    def charges(self) -> list[str]:
        return [path.read_text() for path in sorted(self.bank.glob("charge-*"))]

    async def start(self) -> None:
        self._child = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "tests.e2e.programs.operator_process",
            *self._arguments,
            cwd=ROOT,
            env=ENVIRONMENT,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
        )
        assert self._child.stdout is not None
        assert await asyncio.wait_for(self._child.stdout.readline(), 40) == b"member\n"

    async def kill(self) -> None:
        if self._child is not None and self._child.returncode is None:
            self._child.kill()
            await self._child.wait()


async def test_what_a_killed_participant_left_in_doubt_is_found_and_settled_after_its_return(tmp_path: Path) -> None:
    """The charge was made, and the process died before it knew: nothing is done again until somebody has said what
    became of it.
    """
    async with shop(tmp_path, recovery="auto") as world:
        victim = Victim(world, tmp_path, "p1", "a", "b")
        try:
            hangs = victim.bank / "hangs"
            hangs.touch()
            await victim.start()
            order = {"type": "Order", "body": {"id": "o1", "how": "works"}, "token": "order-1"}
            assert (await world.call("POST", "/v1/agents/buyer/a/messages", order))[0] == 201
            ask = {"type": "Ask", "body": {"text": "Ship it?"}, "token": "ask-1"}
            assert (await world.call("POST", "/v1/agents/buyer/b/messages", ask))[0] == 201
            (question,) = await world.open_questions()
            await until(victim.charges, "it was charged")
            (row,) = (await cleancut(world, "steps", "list", "--json")).document["effects"]
            assert row["standing"] == "under-way"
            await victim.kill()

            offline = await cleancut(world, "steps", "list", "--in-doubt", "--local", str(world.local), "--json")
            assert [effect["token"] for effect in offline.document["effects"]] == [row["token"]]

            async def named() -> bool:
                return "p1 is not in this list" in (await cleancut(world, "steps", "list", "--in-doubt")).err

            await until(named, "whoever looks now is told whose part is missing")
            hangs.unlink()
            await victim.start()
            (doubtful,) = await world.in_doubt()
            assert doubtful["token"] == row["token"]
            (again,) = await world.open_questions()
            assert again["token"] == question["token"]
            assert len(victim.charges()) == 1, "nothing is done again in silence"
            assert victim.charges()[0].split()[0] == row["token"], "what the other side is asked by"
            ended = await cleancut(world, "steps", "settle", row["token"], "--result", '{"number": 1}')
            assert ended.code == 0
            assert ended.out == "charge of buyer/a: done (settled)\n"
            ended = await cleancut(world, "questions", "answer", question["token"], "true")
            assert ended.code == 0

            async def saved() -> bool:
                status, epoch = await world.call("POST", "/v1/epochs", {"reason": "look", "wait": True})
                if status != 201 or epoch["state"] != "committed":
                    return False
                path = f"/v1/epochs/{epoch['epoch']}/state?agent="
                _, a = await world.call("GET", f"{path}buyer/a")
                _, b = await world.call("GET", f"{path}buyer/b")
                return (a["fields"].get("receipts"), b["fields"].get("answers")) == ([1], [True])

            await until(saved, "both agents continued with what they were told")
            assert len(victim.charges()) == 1
            assert (await cleancut(world, "steps", "list", "--in-doubt")).out == "nothing is in doubt\n"
        finally:
            await victim.kill()
