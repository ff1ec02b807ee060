"""``cleancut move`` and ``cleancut store move``: all arrives, wherever they are killed, and only one place can run at
any time.
"""

import itertools
import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from cleancut import Client, Participant
from coordinator.cli.commands.recovery.move import move
from coordinator.cli.commands.storage.store_move import move as store_move
from coordinator.cli.exits import Failure
from coordinator.cli.sources.coordinator_data import coordinators_in
from coordinator.config import load_config
from coordinator.ledger import Ledger
from coordinator.runtime.disasters import raft_folder
from coordinator.runtime.service import _open_store
from participant.logs.parts import PartName
from participant.logs.segment import CorruptLog
from participant.runtime.offline import fleet_move
from participant.runtime.persistence.disk.log_files import LogFiles
from protocol.errors import ConfigError, Refused
from protocol.postgres.cluster import create_cluster
from protocol.postgres.connection import Connection
from protocol.storage import connect, open_store
from simulations.processes.demo.ports import free_ports
from tests.support.programs.moving_program import Add, Buy
from tests.support.servers.redis_server import RedisServer, _die_with_parent
from tests.support.servers.s3_server import BUCKET, seaweedfs, variables
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(400)
PROGRAM = "tests.support.programs.moving_program"


class Killed(BaseException):
    pass


def run(command, *words):
    result = CliRunner().invoke(command, [*map(str, words), "--json"], catch_exceptions=False)
    assert "hunter2" not in result.output
    return json.loads(result.stdout)


def killed_everywhere(command, words, monkeypatch, look):
    """Kill it after each change that no attempt before has made, in a database or in a file.

    Returns how often that was.
    """
    seen = set()
    execute = Connection.execute

    def changed(what):
        made.append(what)
        if (what, min(2, made.count(what))) not in seen:
            seen.add((what, made.count(what)))
            raise Killed

    def executing(connection, statement, values):
        rows = execute(connection, statement, values)
        if re.search("INSERT|UPDATE|DELETE", statement):
            key = str(values.get("key")).partition("/")[0]
            changed((statement, key, key == "format.json" and values.get("data"), values.get("name") == "moved"))
        return rows

    def renaming(rename):
        return lambda old, new, **more: rename(old, new, **more) or str(new).startswith(".") or changed(str(new))

    for kills in itertools.count():
        made = []
        with monkeypatch.context() as patch, suppress(Killed):
            patch.setattr(Connection, "execute", executing)
            for name in ("replace", "rename"):
                patch.setattr(os, name, renaming(getattr(os, name)))
            run(command, *words)
            return kills
        look()
    raise AssertionError


def can_write(url, cluster):
    with suppress(ConfigError):
        open_store(str(url), cluster, writable=False)
        return bool(open_store(str(url), cluster))
    return False


@pytest.fixture
def ask(cli):
    def document(*words):
        done = cli(*map(str, words), "--json", "--timeout", "100")
        assert done.code == 0, done
        return json.loads(done.out)

    return document


@pytest.fixture
def shop(workers, tmp_path, ask):
    """Leaves work of each kind in the folder's cluster, and finishes it in the database."""
    folder = tmp_path / "shop"

    def bank():
        return sorted((tmp_path / "bank").read_text().split())

    def begin(*, epoch=True, **settings):
        (old,) = workers.start(program=PROGRAM, database="", folder=str(folder), **settings)
        assert old.call("shop/ann", Buy("a"), "first") == ["paid a"]
        if epoch:
            ask("epoch", "trigger", "--name", "golden", "--dir", folder)
        assert old.call("shop/ann", Buy("b"), "second") == ["paid a", "paid b"]
        assert old.call("till/main", Add(5)) == 5
        old.ask("shop/bob", Buy("asks"), "open")
        old.ask("shop/cy", Buy("hangs"), "cut")
        block_until(lambda: "hangs" in bank() and ask("questions", "list", "--dir", folder)["questions"])
        return old

    def finish(*, epoch=True, goes_back=False):
        assert bool(workers.ledger.state.committed) == epoch
        (new,) = workers.start(program=PROGRAM)
        assert new.call("till/main", Buy("")) == 105
        assert new.call("shop/ann", Buy("a"), "first") == ["paid a"]
        assert new.call("shop/ann", Buy("c")) == ["paid a", "paid b", "paid c"]
        new.call("shop/ann", Buy("b"))
        (question,) = block_until(
            lambda: [
                open_question for open_question in workers.api("/v1/questions")["questions"] if open_question["waits"]
            ]
        )
        workers.api(f"/v1/questions/{question['token']}/answer", {"answer": "!"})
        assert new.call("shop/bob", Buy("asks"), "open") == ["paid asks!"]
        there = ("--database", workers.url)
        block_until(lambda: "shop/cy is parked" in new.log.read_text())  # until then the step counts as under way
        (step,) = block_until(lambda: ask("steps", "list", "--in-doubt", *there)["effects"])
        ask("steps", "settle", step["token"], "--result", '"settled"', *there)
        assert new.call("shop/cy", Buy("hangs"), "cut") == ["settled"]
        assert bank() == ["a", "asks", "b", "c", "hangs"]
        assert all(ask("task", "show", token, *there)["turns"] for token in ("first", "second"))
        assert [*workers.ledger.state.savepoints] == ["golden"] * epoch
        assert (workers.ledger.state.incarnation > 1) == goes_back
        return new

    return SimpleNamespace(folder=folder, begin=begin, finish=finish, words=("--dir", folder, "--to", workers.url))


def test_a_killed_program_moves_however_often_the_move_is_killed(shop, workers, other_url, monkeypatch, tmp_path):
    old = shop.begin()
    with pytest.raises(Failure, match="in use"):
        run(move, *shop.words)
    old.kill()
    shutil.copytree(shop.folder, tmp_path / "copy", ignore=shutil.ignore_patterns("*.sock"))

    def one_place():
        assert not (workers.cluster and can_write(shop.folder / "store", "shop"))

    assert killed_everywhere(move, shop.words, monkeypatch, one_place) > 30
    new = shop.finish()
    assert run(move, *shop.words)["already_there"]
    for use in (Participant, Client):
        with pytest.raises(ConfigError, match=r"has moved to postgresql://postgres@127"):
            use(folder=shop.folder)
    with pytest.raises(Failure, match="has moved to"):
        run(move, "--dir", shop.folder, "--to", other_url)
    with pytest.raises(Failure, match="has the cluster shop already"):
        run(move, "--dir", tmp_path / "copy", "--to", workers.url)
    assert new.call("till/main", Add()) == 6
    assert not [path for path in shop.folder.rglob("*") if path.is_file() and b"hunter2" in path.read_bytes()]


@pytest.mark.thorough
def test_damaged_turns_and_no_epoch_lead_back_to_the_programs_first_state(shop, cli, monkeypatch):
    def damaged(files, part, after, read=LogFiles.read):
        if part is PartName.TURNS:
            raise CorruptLog("turns", 0, "a checksum is wrong")
        return read(files, part, after)

    with coordinators(shop.folder, 1, cli):
        shop.begin(epoch=False, durability="turn").kill()
    monkeypatch.setattr(LogFiles, "read", damaged)
    run(move, *shop.words)
    shop.finish(epoch=False, goes_back=True)


@pytest.mark.thorough
def test_a_program_continues_after_a_move_that_was_given_up_and_moves_later(shop, workers, monkeypatch):
    (first,) = workers.start(program=PROGRAM, database="", folder=str(shop.folder))
    first.stop()
    with monkeypatch.context() as patch, suppress(TypeError):
        patch.setattr("coordinator.cli.commands.recovery.moving.Move._close_source", None)
        run(move, *shop.words)
    (early,) = workers.start(program=PROGRAM, wait=False)
    block_until(lambda: "cleancut move" in early.log.read_text())
    early.kill()
    shop.begin().stop()
    run(move, *shop.words)
    shop.finish()


@contextmanager
def coordinators(folder, count, cli):
    ports = free_ports(2 * count)
    listed = ",".join(f"c{n}=127.0.0.1:{ports[n]}:{ports[count + n]}" for n in range(count))
    assert cli("keys", "init", str(folder), "--cluster", "shop", "--coordinators", listed).code == 0
    with ExitStack() as stack:
        for file in folder.glob("*.toml"):
            file.write_text(
                f'lease_ms = 60000\n{file.read_text()}\n[policy]\nkind = "manual"\ndurability = "turn"\n'
                'keep_history_ms = "1d"\n'
            )
            command = [sys.executable, "-m", "coordinator.cli", "coordinator", "--config", file]
            stack.callback(stack.enter_context(subprocess.Popen(command, preexec_fn=_die_with_parent)).kill)  # noqa: PLW1509
        yield


@pytest.mark.thorough
@pytest.mark.parametrize("home", ["disk", "redis", "same database", "other database"])
def test_a_cluster_moves_with_its_logs_and_steps(shop, workers, other_url, home, cli, request, monkeypatch, tmp_path):
    monkeypatch.setattr(fleet_move, "_PAGE_BYTES", 500)
    settings = {"local": str(tmp_path / "disk")}
    more = ["--local", tmp_path / "disk"]
    if home == "redis":
        (redis := RedisServer(tmp_path)).start()
        request.addfinalizer(redis.stop)
        settings = {"effects": redis.url}
        more = ["--redis", redis.url]
    elif home == "same database":
        settings = {"log": workers.url}
        more = ["--store", shop.folder / "store"]
    elif home == "other database":
        settings = {"log": other_url}
        more = ["--log", other_url]
    with coordinators(shop.folder, 3 if home == "disk" else 1, cli):
        old = shop.begin(durability="turn", **settings)
        with pytest.raises(Failure, match=r"a coordinator is running|in use"):
            run(move, *shop.words, *more)
        old.kill()
    if home == "same database":
        shutil.rmtree(shop.folder / "data-c0")  # as if it were on another machine
    else:
        with pytest.raises(Failure, match="not available"):
            run(move, *shop.words)
        assert can_write(shop.folder / "store", "shop")
    killed_everywhere(move, [*shop.words, *more], monkeypatch, lambda: None)
    with pytest.raises(ConfigError, match="has moved to postgresql://postgres@"):
        _open_store(load_config(shop.folder / "c0.toml", env={}))
    shop.finish()


@pytest.mark.thorough
def test_a_cluster_on_several_machines_moves_from_one_of_them(shop, workers, cli, ask, tmp_path):
    with coordinators(shop.folder, 3, cli):
        old = shop.begin(durability="turn", local=str(tmp_path / "far"))
        old.stop()
        assert cli("keys", "token", "operator", "--name", "ann", "--dir", shop.folder).code == 0
        ask("keys", "revoke", "ann", "--dir", shop.folder)
    ask("log", "move", "--cluster", "shop", "--local", tmp_path / "far", "--to", workers.url)
    (warning,) = run(move, "--config", shop.folder / "c1.toml", "--to", workers.url)["warnings"]
    assert "rebuilt from the store" in warning
    shop.finish(goes_back=True)
    assert workers.ledger.state.keys["ann"].is_revoked


@pytest.mark.thorough
def test_a_log_that_is_given_up_counts_as_a_lost_disk(shop, workers, ask, tmp_path):
    shop.begin().kill()
    assert "were not moved" in run(move, *shop.words, "--without", "main")["warnings"][0]
    (new,) = workers.start(program=PROGRAM)
    assert new.call("shop/ann", Buy("a"), "first") == ["paid a"]
    new.ask("shop/ann", Buy("b"))
    block_until(lambda: ask("steps", "list", "--in-doubt", "--database", workers.url)["effects"])
    assert (tmp_path / "bank").read_text().split().count("b") == 1


def test_the_ledger_is_that_of_the_coordinator_that_a_majority_would_elect(cli, tmp_path):
    listed = ",".join(f"c{n}=127.0.0.1:{7400 + n}:{7500 + n}" for n in range(3))
    assert cli("keys", "init", tmp_path / "shop", "--cluster", "shop", "--coordinators", listed).code == 0
    configs = coordinators_in(tmp_path / "shop", "shop")
    ledger = Ledger("shop")
    for config, (term, index, elected) in zip(configs, [(1, 9, None), (2, 5, "c1"), (2, 6, "c2")], strict=True):
        config.data_dir.mkdir(exist_ok=True)
        ledger.state.leader = config.id
        raft_folder.seed(config.data_dir / "raft", raft_folder._identity(config), ledger.dump(), term=term, index=index)
        agreed = raft_folder.agreed_ledger(configs)
        assert (agreed and agreed.state.leader) == elected


@pytest.mark.thorough
def test_encrypted_sleepers_and_their_files_go_from_the_table_to_a_bucket(workers, ask, monkeypatch, tmp_path):
    there = ("--database", workers.url)
    bucket = f"s3://{BUCKET}/team"
    workers.start(program=PROGRAM)[0].stop()
    monkeypatch.setenv("CLEANCUT_KEYRING_FILE", str(tmp_path / "keyring"))
    ask("keys", "encrypt", *there)
    (worker,) = workers.start(program=PROGRAM, idle_after=0.1)
    for order in ("confidential", "d"):
        worker.call("shop/ann", Buy(order))
        block_until(
            lambda: (
                ask("epoch", "trigger", *there)
                and not ask("agent", "list", "--kind", "shop", "--awake", *there)["agents"]
            )
        )
        ask("keys", "rotate", *there)
    assert not workers.pool.run("SELECT key FROM cleancut_objects WHERE position('confidential' IN data) > 0")
    assert [check["ok"] for check in workers.api("/v1/doctor")["checks"] if check["name"] == "store size"] == [True]
    (tmp_path / "s3").mkdir()
    with seaweedfs(tmp_path / "s3") as port:
        for name, value in variables(port).items():
            monkeypatch.setenv(name, value)
        with pytest.raises(Failure, match="workers run"):
            run(store_move, bucket, *there)
        worker.call("shop/ann", Buy("e"))
        worker.stop()
        run(store_move, bucket, *there)
        (worker,) = workers.start(program=PROGRAM, store=bucket)
        assert worker.call("shop/ann", Buy("f")) == ["paid confidential", "paid d", "paid e", "paid f"]
        assert ask("store", "check", *there)["ok"]
        assert workers.pool.run("SELECT key FROM cleancut_objects") == [("format.json",)]


def test_a_store_moves_there_and_back_and_harms_no_backup(workers, other_url, monkeypatch, tmp_path):
    create_cluster(workers.pool, "shop")
    objects = {f"packs/{n}": bytes(n) for n in range(3)}
    there = ("--database", workers.url)
    table = open_store(workers.url, "shop")
    backup = connect(str(tmp_path), "shop", writable=True)
    for key, data in objects.items():
        table.put(key, data)
    backup.put("format.json", table.get("format.json", size_max=1000))
    backup.put("packs/older", b"")
    with pytest.raises(Refused, match="choose an empty store"):
        run(store_move, tmp_path, *there)
    with pytest.raises(ConfigError, match="PGPASSWORD"):
        run(store_move, other_url, *there)

    def whole():
        store = connect(workers.cluster.store or workers.url, "shop", writable=False)
        assert {key: store.get(key, size_max=9) for key in store.list("packs/")} == objects
        assert not (can_write(workers.url, "shop") and can_write(new, "shop"))

    (new := tmp_path / "new").mkdir()
    for target in (new, workers.url):
        assert killed_everywhere(store_move, [target, *there], monkeypatch, whole) > 4
        whole()
        assert can_write(target, "shop")
        assert any(table.list("packs/")) == (target != new)
