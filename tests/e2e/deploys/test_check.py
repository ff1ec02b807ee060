"""``cleancut check`` on what real processes have left. It names what new code cannot take, and touches nothing."""

import json
import signal
import socket
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT, CliCluster
from tests.support.servers.databases import postgresql_server
from tests.support.servers.redis_server import RedisServer
from tests.support.servers.s3_server import BUCKET, seaweedfs, variables

SHOP = Path(__file__).parents[1] / "programs/changing_shop.py"
EACH_IN_A_FORK = """
import json, os, sys
import cleancut.sinks, coordinator.cli.commands.development.check
import coordinator.runtime.embedded.folder, participant.testing.check.run
from coordinator.cli.root import main
for code in json.loads(sys.argv[1]):
    if not os.fork():
        os.environ["CODE"] = code
        main(["check", "--app", "changing_shop", *sys.argv[2:]])
    print("ended with", os.waitstatus_to_exitcode(os.wait()[1]), flush=True)
"""
"""The imports would cost more than all the checks."""

ALL = "tried 5 agents, 3 waiting messages, 1 timer, 2 open turns"
FITS = 0, ALL, "this code is compatible with"
OF_STATE = {
    "": FITS,
    "v2": (*FITS, "one-way: account goes from version 1 to 2"),
    "v2,no-migration": (1, "account/a", "no migration from 1 to 2"),
    "v2,raises": (1, "account/a", "KeyError: 'euro'"),
    "v2,odd": (1, "problem: account/a: the migration"),
    "v2,awaits": (6, "not tried: account/a and 2 more: its migration", "the step bill"),
    "field": (1, "account/a", "lacks the saved field 'euros'"),
    "kind": (1, "problem: ", "account/a"),
    "kind,renamed-from": FITS,
    "no-accounts": (1, "problem: ", "account/a"),
    "restoring-fails": (1, "desk/a and 1 more: on_restored fails"),
    "lacks-a-module": (1, "No module named 'no_such_library'"),
}
HELD = "it would wait for other code: its open turn has recorded step"
OF_WORK = {
    "no-handler": (1, "desk/a: a waiting message would become a dead letter", "desk/a: a timer would", "'Remind'"),
    "message-type": (1, "desk/a: a timer would become a dead letter", "$.text"),
    "message-field": (1, "looks like a rename"),
    "step": (1, f"desk/a and 1 more: {HELD} charge (Order(name='book'), 1)", "asks for step bill", "name='charge'"),
    "arguments": (1, f"desk/a and 1 more: {HELD} charge", "gives it other values"),
    "last-step": (1, f"desk/b: {HELD} ship", "gives it other values"),
    "no-step": (1, f"desk/a: {HELD} charge", "goes on to ctx.ask without it"),
    "returns,no-step": (1, f"desk/a and 1 more: {HELD} charge", "asks for ctx.sleep"),
    "turn-fails": (1, "desk/a and 1 more: its open turn over Order fails: AssertionError"),
}


class Shop:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.folder = root / "shop"
        self.world = root / "world"
        self.env = {**ENVIRONMENT, "PYTHONPATH": str(ROOT), "WORLD": str(self.world)}
        self.process: subprocess.Popen[str] | None = None

    def start(self, how: str, *settings: str) -> None:
        command = [sys.executable, SHOP, how, self.folder, *settings]
        self.process = subprocess.Popen(command, env=self.env, stdout=subprocess.PIPE, text=True)
        assert "open\n" in self.process.stdout
        if how != "runs":
            assert self.process.wait(30) == (0 if how == "ends" else -signal.SIGKILL)

    def close(self) -> None:
        if self.process is not None:
            with self.process:
                self.process.kill()

    def files(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in self.folder.rglob("*") if path.is_file()}

    def check(self, cases: dict[str, tuple], *arguments: object) -> str:
        """Each changed code ends with its exit code, and says its words. No step is done."""
        world = self.world.read_text()
        said = subprocess.run(
            [sys.executable, "-u", "-c", EACH_IN_A_FORK, json.dumps([*cases]), *map(str, arguments)],
            cwd=SHOP.parent,
            env=self.env,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=True,
        ).stdout
        for code, (wanted, *words) in cases.items():
            text, _, said = said.partition("ended with ")
            exit_code, _, said = said.partition("\n")
            assert int(exit_code) == wanted, f"{code}: {text}"
            assert [word for word in words if word not in text] == [], f"{code}: {text}"
            assert ("this code is compatible with" in text) == ("this code is compatible with" in words), (
                f"{code}: {text}"
            )
        assert self.world.read_text() == world
        return text

    def cleancut(self, *arguments: object) -> str:
        command = [sys.executable, "-m", "cleancut", "--dir", self.folder, *arguments]
        return subprocess.run(command, env=self.env, check=True, stdout=subprocess.PIPE, text=True).stdout


@pytest.fixture
def shop(tmp_path):
    with closing(Shop(tmp_path)) as made:
        yield made


def some(*codes: str) -> dict[str, tuple]:
    return {code: (OF_STATE | OF_WORK)[code] for code in codes}


@pytest.mark.thorough
@pytest.mark.parametrize("how", ["ends", "killed"])
def test_check_reports_each_code_change_without_modifying_the_folder(shop, how):
    shop.start(how)
    before = shop.files()
    shop.check(OF_STATE | OF_WORK, "--dir", shop.folder)
    assert shop.files() == before


@pytest.mark.thorough
def test_check_warns_of_a_schedule_from_an_edited_on_start(shop):
    shop.env["CODE"] = "hourly"
    shop.start("ends")
    cases = {"hourly": (0, "this code is compatible with"), "daily": (0, "warning: on_start has changed", "'reminder'")}
    shop.check(cases, "--dir", shop.folder)


def test_check_replays_the_logged_turns_of_a_killed_program(shop):
    shop.start("killed")
    before = shop.files()
    shop.check(some("", "v2", "v2,odd", "step", "returns,no-step", "no-handler"), "--dir", shop.folder)
    assert shop.files() == before


def test_check_advises_patched_and_requires_the_old_branch_for_old_turns(shop):
    shop.start("killed")
    advice = "advice: to edit a handler while its turns are open, put the new steps under `if ctx.patched("
    cases = {
        "": FITS,
        "step": (1, advice),
        "no-step": (1, advice),
        "patched": (*FITS, "keep the old branch of 'billing' for 2 open turns, as at desk/a"),
    }
    assert "can go" not in shop.check(cases, "--dir", shop.folder)
    report = json.loads(
        shop.check({"patched": (0,)}, "--dir", shop.folder, "--json").removeprefix("the shop is imported")
    )
    assert report["old_branches"] == {"billing": ["desk/a", "desk/b"]}


def test_the_old_branch_can_go_once_all_open_turns_have_taken_the_new_one(shop):
    shop.env["CODE"] = "patched"
    shop.start("killed")
    shop.check({"patched": (*FITS, "the old branch of 'billing'; it can go"), "step": FITS}, "--dir", shop.folder)
    assert "can go" not in shop.check({"patched,last-step": (1,)}, "--dir", shop.folder)


@pytest.mark.thorough
def test_check_replays_or_reports_turns_undone_by_a_crash(shop):
    shop.start("undone", "durability=epoch")
    shop.check(
        {
            "": (6, "not tried: desk/c: a turn that the crash has undone", "4 open turns"),
            "step": (1, "desk/a and 1 more"),
        },
        "--dir",
        shop.folder,
    )


@pytest.mark.thorough
def test_check_works_while_the_program_runs(shop):
    shop.start("runs")
    shop.check({"": (0, "2 open turns", "this code is compatible with"), **some("step")}, "--dir", shop.folder)
    assert shop.process.poll() is None


@pytest.mark.thorough
def test_an_exported_epoch_lacks_the_ledger_and_says_so(shop):
    shop.start("ends")
    file = shop.root / "shop.cleancut"
    shop.cleancut("epoch", "export", "latest", "--out", file)
    unread = 6, ALL, "not tried: desk/b: what is recorded of the step ship"
    shop.check({"": unread, "last-step": unread, **some("step", "v2,raises", "no-handler")}, file)
    shop.check(some("", "last-step"), file, "--dir", shop.folder)
    shop.check({"": (0, "not tried", "no problems in the checked parts"), **some("field")}, file, "--allow-untried")
    shop.check({"no-accounts": (0, "warning: account/a")}, "latest", "--dir", shop.folder, "--allow-unclaimed")


def test_code_that_needs_the_network_is_blocked_and_not_reported_compatible(shop):
    shop.start("ends")
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        shop.env["PORT"] = str(server.getsockname()[1])
        text = shop.check({"v2,connects": (6, "attempted external access")}, "--dir", shop.folder, "--json")
        with pytest.raises(BlockingIOError):
            server.accept()
    assert json.JSONDecoder().raw_decode(text, text.index("{"))[0]["ok"] is False


def cluster_of(shop: Shop, *options: str) -> CliCluster:
    cluster = CliCluster(shop.folder, 1, "--durability", "turn", *options)
    cluster.start("c1")
    return cluster


def test_check_takes_its_own_epoch_of_a_cluster_and_says_when_it_cannot(shop):
    with closing(cluster_of(shop)) as cluster:
        shop.cleancut("policy", "set", "--interval", "1h")
        shop.start("runs")
        shop.check(some("", "last-step"), "--dir", shop.folder)
        assert "check-" not in shop.cleancut("epoch", "list")
        shop.check({"": (6, "a store cannot take a new epoch")}, "--store", shop.folder / "store")
        shop.close()
        while cluster.document("participants")["participants"][0]["state"] != "lost":
            pass
        shop.check({"": (6, "what was logged after epoch", "no new epoch can be taken")}, "--dir", shop.folder)
    shop.check({"": (6, "no new epoch can be taken")}, "--dir", shop.folder)
    shop.check({"": (0, "this code is compatible with")}, "latest", "--dir", shop.folder)


def test_check_fully_covers_a_gracefully_stopped_cluster(shop):
    with closing(cluster_of(shop)) as cluster:
        shop.start("ends")
        cluster.end("c1")
    shop.check(some("", "last-step"), "--dir", shop.folder)


def test_check_finds_a_renamed_message_field_in_a_cluster(shop):
    with closing(cluster_of(shop)) as cluster:
        shop.start("ends")
        cluster.end("c1")
    shop.check({"": FITS, "message-field": (1, "looks like a rename")}, "--dir", shop.folder)


def check_with_ledger(shop: Shop, setting: str, url: str) -> None:
    with closing(cluster_of(shop)):
        shop.start("ends", f"{setting}={url}")
        shop.check({"last-step": (6, "its effect ledger is not available")}, "--dir", shop.folder)
        shop.check(some("", "last-step"), "--dir", shop.folder, "--effects", url)


@pytest.mark.thorough
def test_records_are_read_from_postgresql(shop):
    with postgresql_server() as server:
        check_with_ledger(shop, "log", f"postgresql://postgres@127.0.0.1:{server.port}/postgres")


@pytest.mark.thorough
def test_records_are_read_from_redis(shop):
    server = RedisServer(shop.root)
    server.start()
    try:
        check_with_ledger(shop, "effects", server.url)
        shop.close()
        shop.folder = shop.root / "alone"
        shop.start("killed", f"effects={server.url}")
        shop.check({"step": (6, "desk/a and 1 more", "its effect ledger is not available")}, "--dir", shop.folder)
        shop.check(some("", "step"), "--dir", shop.folder, "--effects", server.url)
    finally:
        server.kill()


@pytest.mark.thorough
def test_a_bucket_is_read_although_the_code_may_not_use_the_network(shop, monkeypatch):
    with seaweedfs(shop.root) as port:
        for name, text in variables(port).items():
            monkeypatch.setitem(ENVIRONMENT, name, text)
            shop.env[name] = text
        with closing(cluster_of(shop, "--store", f"s3://{BUCKET}/shop")):
            shop.start("ends")
            shop.check(some("", "v2,odd"), "--dir", shop.folder)
