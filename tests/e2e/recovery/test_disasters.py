"""Real processes lose their data, or get an older copy of it (P12)."""

import json
import shutil
from pathlib import Path

import pytest

from coordinator.cli.root import run
from coordinator.runtime.disasters.backup_files import FileBackup
from simulations.processes.demo.ports import free_ports
from tests.e2e.storage.folder_rig import lines
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(240)

FEW = "--keep-last 2 --keep-hourly 0 --keep-daily 0"


def orders(program, more=""):
    return sorted(program.order(more)["buyer/a"])


def has(program, names):
    block_until(lambda: orders(program) == list(names))


def cluster(start, cleancut, count):
    """Makes it. The result starts coordinators by number."""
    ports = free_ports(2 * count)
    listed = ",".join(f"c{n}=127.0.0.1:{ports[2 * n]}:{ports[2 * n + 1]}" for n in range(count))
    cleancut(f"keys init shop --coordinators {listed}", None)

    def coordinators(*numbers):
        started = [start("coordinator.runtime.service", "--config", f"shop/c{n}.toml", program="-m") for n in numbers]
        for process in started:
            process.stdout.readline()
        return started

    return coordinators


def close_gap(cleancut):
    """Returns its name."""
    (alert,) = block_until(lambda: [row for row in cleancut("status")["alerts"]["listed"] if row["gap"]])
    cleancut(f"steps close-gap {alert['gap']}")
    block_until(lambda: not cleancut("status")["alerts"]["listed"])
    return alert["gap"]


def crash(*processes):
    for process in processes:
        process.crash()


@pytest.mark.thorough
def test_old_or_lost_ledger_is_refused_and_recovery_restores_all_data(start, cleancut):
    """The coordinator's journal is first replaced by an older copy, and later deleted.

    Starting from either would lose work, so the program must refuse until `recover` has run.
    """
    program = start("shop")
    program.order("a")
    cleancut("epoch trigger")
    shutil.copy("shop/coordinator/journal", "old")
    program.order("b")
    gold = cleancut("epoch trigger --name gold")["epoch"]
    cleancut(f"policy set {FEW}")
    drawn = program.order("c")["buyer/a"]
    assert cleancut("recover", code=6)["error"]["code"] == "in-use"
    program.crash()
    shutil.copy("old", "shop/coordinator/journal")
    assert "is an older copy" in start("shop").end()
    assert cleancut("recover")["savepoints"] == {"gold": gold}

    program = start("shop")
    assert program.order("")["buyer/a"] == drawn, "no turn has run again"
    program.order("d")
    program.end()  # gracefully, so the agent is suspended
    shutil.rmtree("shop/coordinator")
    assert "cleancut recover --dir" in start("shop").end()
    assert cleancut("recover")["warnings"] == []
    program = start("shop")
    assert orders(program, "e") == list("abcde")
    assert cleancut("policy show")["keep_last"] == 2
    cleancut("store gc")
    cleancut("epoch restore gold --yes")
    has(program, "abcde")
    assert lines("charges") == lines("receipts") == list("abcde")


@pytest.mark.thorough
def test_one_of_three_coordinators_rejoins_and_two_that_lost_their_data_refuse(start, cleancut, capsys):
    """One of three coordinators loses its data, and later two do.

    One can catch up from the others. Two would form a quorum that has forgotten everything, so they must refuse.
    """
    coordinators = cluster(start, cleancut, 3)
    running = coordinators(0, 1, 2)
    program = start("shop")
    program.order("a")
    gold = cleancut("epoch trigger --name gold")["epoch"]
    running[0].crash()
    shutil.rmtree("shop/data-c0")
    [running[0]] = coordinators(0)
    block_until(lambda: "caught up: epoch" in running[0].stderr.readline())
    program.order("b")
    assert cleancut("recover", code=6)["error"]["code"] == "in-use"
    crash(program, *running)

    for name in ("c0", "c1"):
        shutil.rmtree(f"shop/data-{name}")
    for empty in coordinators(0, 1):
        assert "c0, c1 have no data" in empty.end()
    assert cleancut("recover --config shop/c1.toml", None)["savepoints"] == {"gold": gold}
    running = coordinators(0, 1)
    program = start("shop")
    has(program, "ab")
    # The third comes late with its old files, and is needed for the quorum at once.
    cleancut("epoch pin gold again")
    coordinators(2)
    running[0].crash()
    # A new leader refuses until the participant has accepted its topology.
    trigger = ["epoch", "trigger", "--timeout", "60", "--json", "--dir", "shop"]
    while (code := run(trigger)) != 0:
        assert code == 6
        assert json.loads(capsys.readouterr().out)["error"]["code"] == "not-ready"
    assert json.loads(capsys.readouterr().out)["epoch"] > gold
    cleancut("epoch verify gold")
    assert lines("charges") == ["a", "b"]


def test_recovery_without_a_ledger_copy_uses_the_stored_epochs_and_keeps_them_all(start, cleancut, monkeypatch):
    """The coordinator's data and the store's copy of the ledger are lost, and the newest manifest is corrupt.

    Only the epochs are left. The savepoints are unknown, so retention must not delete any epoch afterwards.
    """
    monkeypatch.setenv("CLEANCUT_POLICY_KEEP_LAST", "2")
    coordinators = cluster(start, cleancut, 1)
    [coordinator] = coordinators(0)
    program = start("shop")
    program.order("a")
    cleancut("epoch restore latest --yes")
    whole = cleancut("epoch trigger")["epoch"]
    program.order("b")
    damaged = cleancut("epoch trigger")["epoch"]
    crash(program, coordinator)
    shutil.rmtree("shop/data-c0")
    Path("shop/store/cleancut/ledger.json").unlink()
    Path(f"shop/store/cleancut/epochs/{damaged:020}.json").write_text("rot")
    assert f"the store has epoch {whole}" in coordinators(0)[0].end()

    told = cleancut("recover")
    assert told["epoch"] == whole
    assert f"epoch {damaged} is damaged" in told["warnings"][0]
    coordinators(0)
    has(start("shop"), "ab")
    assert cleancut("policy show")["keep_all"]
    assert lines("charges") == ["a", "b"]


@pytest.mark.thorough
def test_backup_is_incremental_and_restorable_after_retention_deletes_its_epochs(start, cleancut):
    """A backup is restored twice: after the store is lost, and after the whole folder is lost.

    The second time, the bank has charges that the backup lacks. Repeating such an order must not charge again.
    """
    program = start("shop", "expiry=never")
    program.order("a")
    cleancut("epoch trigger --name gold")
    cleancut("backup copy")
    program.order("b")
    saved = cleancut("backup copy")["epoch"]
    cleancut("epoch unpin gold")
    cleancut(f"policy set {FEW}")
    for name in "cdef":
        program.order(name)
        cleancut("epoch trigger")
    assert saved in cleancut("store gc")["epochs"] or not list(Path("shop/store").glob(f"*/epochs/*0{saved}.json"))
    program.crash()
    cleancut("backup other")
    assert cleancut("backup other")["objects"] == 0

    shutil.rmtree("shop/store")
    assert "cleancut recover" in start("shop").end()
    told = cleancut("recover --from copy")
    assert told["epoch"] == saved
    assert told["brought_back"] == []
    assert "forgotten by retention" in str(told["warnings"])
    program = start("shop")
    has(program, "abcdef")
    assert close_gap(cleancut) == told["gap"]
    cleancut("epoch trigger")
    cleancut("store gc")
    program.crash()

    shutil.rmtree("shop")
    assert list(cleancut("recover --from copy")["savepoints"]) == ["gold"]
    program = start("shop")
    assert orders(program, "c") == list("ab"), "it was charged after the backup"
    (step,) = cleancut("steps list --in-doubt")["effects"]
    cleancut(f"steps settle {step['token']} --result null")
    close_gap(cleancut)
    assert orders(program, "g") == list("abcg")
    assert lines("charges") == list("abcdefg")
    block_until(lambda: "g" in lines("receipts"))  # the sink's fence has seen later incarnations than the backup
    program.end()
    cleancut("backup copy")


def test_a_slow_backup_keeps_its_epoch_and_a_cluster_that_runs_rolls_back_to_it(start, cleancut, monkeypatch):
    """Retention runs while a backup is copying, and must not delete the epoch that is being copied.

    Retention later removes that epoch. Copied back from the backup, it must be restorable again.
    """

    def work(names):
        for name in names:
            program.order(name)
            cleancut("epoch trigger")
        return cleancut("store gc")

    def copy_late(files):
        assert "savepoint backup-" in str(work("bcd")["held"])
        copy(files)

    program = start("shop", "expiry=never")
    program.order("a")
    cleancut(f"policy set {FEW}")
    copy = FileBackup.copy
    monkeypatch.setattr(FileBackup, "copy", copy_late)
    saved = cleancut("backup copy")["epoch"]
    assert cleancut("recover --from copy", "elsewhere")["savepoints"] == {}
    work("e")
    assert "removed by retention" in str(cleancut(f"epoch restore {saved} --yes", code=6))

    cleancut("policy set --kind manual")
    cleancut("epoch trigger")  # a periodic epoch that is still open must not commit into the replaced store
    for kind in ("epochs", "snapshots", "packs"):
        shutil.rmtree(f"shop/store/shop/{kind}")
    cleancut("store copy copy/store shop/store")
    assert "forgotten by retention" in str(cleancut(f"epoch restore {saved} --check")["notes"])
    cleancut(f"epoch restore {saved} --yes")
    has(program, "abcde")
    assert close_gap(cleancut).startswith("restore/")
    work("f")
    assert lines("charges") == list("abcdef")
    cleancut("store check")


@pytest.mark.thorough
def test_a_restore_of_a_backup_holds_a_charge_whose_record_has_expired(start, cleancut):
    """Input outlives the records of steps, so the restored cluster replays an order without knowing of its charge."""

    def recorded():
        return [step["task"] for step in cleancut("steps list")["effects"]]

    program = start("shop")
    program.order("a")
    cleancut(f"policy set {FEW} --kind manual")
    saved = cleancut("backup copy")["epoch"]
    program.order("b")
    assert "b" in recorded()
    for name in "cde":
        program.order(name)
        cleancut("epoch trigger")
    cleancut("store gc")
    # A new process expires records at its first epoch, whereas a running one pauses between expiries.
    program.crash()
    program = start("shop")
    has(program, "abcde")
    cleancut("epoch trigger")
    block_until(lambda: "b" not in recorded())

    for kind in ("epochs", "snapshots", "packs"):
        shutil.rmtree(f"shop/store/shop/{kind}")
    cleancut("store copy copy/store shop/store")
    cleancut(f"epoch restore {saved} --yes")
    settled = []

    def settle_and_compare():
        for step in cleancut("steps list --in-doubt")["effects"]:
            settled.append(step["task"])
            cleancut(f"steps settle {step['token']} --result null")
        return orders(program) == list("abcde")

    block_until(settle_and_compare)
    assert settled[0] == "b"
    assert lines("charges") == list("abcde")


@pytest.mark.thorough
def test_a_backup_and_a_recovery_refuse_the_wrong_folder(start, cleancut):
    for name in ("shop", "other"):
        start(name).end()
    cleancut("backup copy")
    assert "inside" in cleancut("backup shop/copy", code=2)["error"]["message"]
    assert "must be a folder" in cleancut("backup s3://bucket/copy", code=2)["error"]["message"]
    assert "neither empty nor a backup" in cleancut("backup other", code=6)["error"]["message"]
    assert "a backup of cluster shop" in cleancut("backup copy", "other", code=6)["error"]["message"]
    assert "different secret" in cleancut("recover --from copy", "other", code=6)["error"]["message"]
    assert "no finished backup" in cleancut("recover --from other", code=3)["error"]["message"]
    shutil.rmtree("shop/store/shop/epochs")
    assert "nothing to recover from" in cleancut("recover", code=3)["error"]["message"]
    assert "stays as it was" in cleancut("backup copy", code=4)["error"]["message"]
