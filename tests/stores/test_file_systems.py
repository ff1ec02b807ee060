"""Folders on SMB, NFS and macOS, folders that several users share, and a kernel that fails."""

import errno
import fcntl
import os
import stat
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from coordinator.cli.commands.operations.store_doctor import probed
from participant import Participant
from protocol.errors import ConfigError
from protocol.storage import open_store
from protocol.system import mounts
from protocol.system.fsync import sync_data, sync_file
from tests.stores.shelves import Book, Shelf
from tests.support.prerequisites import ROOT, leave_out, program
from tests.unit.protocol.storage.sample_files import DATA, files


def failing(code):
    def call(*arguments, **more):
        raise OSError(code, os.strerror(code))

    return call


@pytest.fixture
def mount(tmp_path, monkeypatch):
    def pretend(kind, options):
        (tmp_path / "mounts").write_text(f"server:/a\\040b {tmp_path} {kind} {options} 0 0\n/dev/a / ext4 rw 0 0\n")
        monkeypatch.setattr(mounts, "TABLE", tmp_path / "mounts")

    return pretend


def test_a_folder_without_links_is_for_one_host(tmp_path, monkeypatch, mount):
    def start(name, boot):
        monkeypatch.setattr(sys.modules["protocol.storage.probe"], "_this_host", lambda: (name, boot))
        return open_store(str(tmp_path), "shop")

    start("first", "1")
    start("second", "2")
    monkeypatch.setattr(os, "link", failing(errno.EOPNOTSUPP))
    start("first", "1").put("a", b"x")
    with pytest.raises(ConfigError, match="has no hard links, so it is safe for one host only, and 'first' uses it"):
        start("second", "2")
    assert open_store(str(tmp_path), "shop", writable=False).size("a") == 1
    start("first", "after-a-reboot")
    assert list(start("container", "after-a-reboot").list("")) == ["a", "format.json"]
    start("first", "after-another")
    mount("cifs", "rw")
    assert probed(str(tmp_path), "shop")[:2] == (
        False,
        f"{tmp_path}/shop has no hard links: it is safe for one host only",
    )


@pytest.mark.parametrize("call", ["fsync", "rename"])
def test_file_system_without_a_required_system_call_is_refused_at_startup(tmp_path, monkeypatch, call):
    (tmp_path / "shop").mkdir()
    monkeypatch.setattr(os, call, failing(errno.ENOSYS))
    with pytest.raises(ConfigError, match=f"cannot {call} a file: ENOSYS"):
        open_store(str(tmp_path), "shop")
    assert not list((tmp_path / "shop").iterdir())


def test_on_nfs_commands_warn_of_stale_listings_and_doctor_names_the_option(cli, filled, mount):
    commands = [("epoch", "verify", "latest"), ("epoch", "verify", "9"), ("store", "check"), ("store", "usage")]
    for kind in ("ext4", "nfs4"):
        mount(kind, "rw,hard")
        for command in commands:
            assert ("a newer epoch may be there" in cli(*command, "--store", filled.url).err) == (kind == "nfs4")
    assert "lookupcache=positive" in probed(filled.url, "shop")[2]
    mount("nfs4", "rw,hard,lookupcache=pos")
    assert probed(filled.url, "shop")[0]


USERS = """
import os, sys, tempfile
from protocol.errors import ConfigError
from protocol.storage import open_store
# Python imports some modules at their first use, and the other users may not be able to read its folder.
with tempfile.TemporaryDirectory() as scratch:
    open_store(scratch, "shop").put("packs/ab/first", b"x")
os.umask(0o077)
for user, groups in ((61001, [61000]), (61002, [61000]), (61003, [])):
    os.seteuid(0); os.setgroups(groups); os.setegid(user); os.seteuid(user)
    try:
        store = open_store(sys.argv[1], "shop")
        store.put(f"packs/ab/{user}", b"x")
        print(store.put("packs/ab/both", b"x").value)
        store.replace("packs/ab/61001", b"y")
    except ConfigError:
        print("refused")
"""


def test_users_of_one_group_share_a_store_whatever_their_umask(cli):
    if os.geteuid():
        leave_out("this test acts as three users; run it as root")
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        folder.chmod(0o755)
        store = folder / "store"
        assert (
            cli(
                "keys",
                "init",
                folder / "c",
                "--coordinators",
                "c1=127.0.0.1:7:8",
                "--store",
                store,
                "--store-mode",
                "group",
            ).code
            == 0
        )
        os.chown(store, 0, 61000)
        said = subprocess.check_output([sys.executable, "-c", USERS, store], text=True)
        assert said.split() == ["created", "already-there", "refused"]
        assert {stat.S_IMODE(path.stat().st_mode) for path in store.rglob("*")} == {0o2770, 0o660}


async def test_a_program_runs_and_restarts_without_fdatasync(tmp_path, monkeypatch):
    monkeypatch.delattr(os, "fdatasync", raising=False)
    for number in (1, 2):
        shelf = Shelf("a")
        async with Participant(shelf, folder=tmp_path / "shop") as participant:
            await participant.call("shelf/a", Book(number))
            assert len(shelf.books) == number


@pytest.mark.parametrize("sync", [sync_file, sync_data])
def test_macos_empties_the_cache_of_the_drive_and_hides_no_failure(monkeypatch, sync):
    calls = []
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(os, "fsync", calls.append)
    monkeypatch.setattr(fcntl, "fcntl", lambda *arguments: calls.append(arguments))
    sync(7)
    monkeypatch.setattr(fcntl, "fcntl", failing(errno.ENOTSUP))
    sync(8)
    monkeypatch.setattr(fcntl, "fcntl", failing(errno.EIO))
    with pytest.raises(OSError, match="Input/output"):
        sync(9)
    assert calls == [(7, 51), 8]


def test_only_one_module_calls_fsync():
    files = [path for package in ("protocol", "participant", "coordinator") for path in (ROOT / package).rglob("*.py")]
    direct = [path for path in files if any(call in path.read_text() for call in ("os.fsync(", "os.fdatasync("))]
    assert direct == [ROOT / "protocol" / "system" / "fsync.py"], "macOS needs protocol.system.fsync"


def test_an_fsync_that_the_kernel_fails_is_reported_once_and_the_next_put_succeeds(tmp_path):
    """The real system call, failed by strace in a child: EIO on the object's first fsync only."""
    strace = program("strace")
    open_store(str(tmp_path), "demo").put("epochs/0", DATA)
    script = (
        "import sys\n"
        "from protocol.errors import StoreError\n"
        "from protocol.storage import FilesystemStore\n"
        f"store = FilesystemStore({str(tmp_path)!r}, 'demo')\n"
        "try:\n"
        f"    store.put('epochs/1', {DATA!r})\n"
        "except StoreError as error:\n"
        "    print(error.errno_name, error.definite, sorted(store.list('epochs/')))\n"
        f"print(store.put('epochs/1', {DATA!r}).value)\n"
    )
    command = [strace, "-f", "-o", "/dev/null", "-e", "trace=fsync", "-e", "inject=fsync:error=EIO:when=2"]
    done = subprocess.run(
        [*command, sys.executable, "-c", script], cwd=ROOT, capture_output=True, text=True, timeout=50, check=False
    )
    assert done.stdout.splitlines() == ["EIO True ['epochs/0']", "created"], done.stderr
    assert files(tmp_path) == ["demo/epochs/0", "demo/epochs/1", "demo/format.json"]
