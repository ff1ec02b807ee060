"""``python -m tests.stores.crashes FOLDER publish|collect STEP [no-fsync]``: kills a program at its system calls. Needs
root.

The program's folder is on ext4 in an image file. For N = 1, 1 + STEP, ... a child gets SIGKILL before its Nth call that
changes the disk; between two such calls every kill leaves the same. A copy of the image has only what reached the
device, as after a power cut. Both the folder and the copy must hold all that was acknowledged, and resume. Children are
forked, which saves their start-up.
"""

import asyncio
import io
import itertools
import json
import os
import signal
import subprocess
import sys
import traceback
from contextlib import contextmanager, redirect_stdout
from pathlib import Path

from coordinator.cli.root import run
from participant import Participant
from protocol.storage.system import SystemCalls
from tests.stores.shelves import KEEP_TWO, Book, Shelf

CHANGING = (
    "open",
    "mkdir",
    "write",
    "pwrite",
    "ftruncate",
    "fsync",
    "fdatasync",
    "link",
    "rename",
    "replace",
    "unlink",
)


@contextmanager
def mounted(image):
    folder = image.with_suffix("")
    folder.mkdir(exist_ok=True)
    subprocess.run(["mount", "-o", "loop,commit=600,noatime", image, folder], check=True)
    try:
        yield folder / "shop"
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


def copy_image(source, target):
    data = source.read_bytes()
    while data != (again := source.read_bytes()):  # the kernel wrote meanwhile
        data = again
    target.unlink(missing_ok=True)
    target.write_bytes(data)
    return target


async def cleancut(folder, *arguments):
    with redirect_stdout(io.StringIO()) as out:
        code = await asyncio.to_thread(run, [*arguments, "--dir", str(folder), "--json"])
    assert code == 0, (arguments, out.getvalue())
    return json.loads(out.getvalue())


async def publish(folder):
    return (await cleancut(folder, "epoch", "trigger", "--wait"))["epoch"]


async def prepare(folder):
    """Epochs to remove, and a first pack that is mostly dead."""
    async with Participant(Shelf("a"), Shelf("b"), folder=folder) as participant:
        await cleancut(folder, "policy", "set", "--kind", "manual", "--pause", "0")
        await participant.call("shelf/b", Book(0))
        for edition in range(3):
            for number in range(1, 6):
                await participant.call("shelf/a", Book(number, edition))
            await publish(folder)
        await cleancut(folder, "store", "check")
        await cleancut(folder, "store", "gc", "--dry-run")


def kill_at(number):
    count = itertools.count(1)

    def guarded(name, call):
        def guard(*arguments, **more):
            if (name != "open" or arguments[1] & os.O_CREAT) and next(count) == number:
                print(name, flush=True, file=sys.__stdout__)
                os.kill(os.getpid(), signal.SIGKILL)
            return call(*arguments, **more)

        return guard

    for name in CHANGING:
        setattr(os, name, guarded(name, getattr(os, name)))


async def crash(folder, job, number, told):
    async with Participant(Shelf("a"), Shelf("b"), folder=folder) as participant:
        if "no-fsync" in sys.argv:
            SystemCalls.sync = lambda self, descriptor: None
        await participant.call("shelf/a", Book(6))
        if job == "publish":
            kill_at(number)
        # Another thread's call can kill the child at any moment. Unlike a file, a link is never half written.
        told.symlink_to(str(await publish(folder)))
        if job == "collect":
            kill_at(number)
            await cleancut(folder, "policy", "set", *KEEP_TWO)
            await cleancut(folder, "store", "gc")
        os._exit(0)


async def recover(folder, job, told):
    whole = (await cleancut(folder, "store", "check"))["whole"]
    assert len(whole) >= 2
    assert not told.is_symlink() or int(told.readlink().name) in whole
    one = Shelf("a")
    other = Shelf("b")
    async with Participant(one, other, folder=folder):
        assert sorted(one.books) == [1, 2, 3, 4, 5, 6]
        assert sorted(other.books) == [0]
        assert await publish(folder) > whole[-1]
        await cleancut(folder, "store", "gc")
        found = await cleancut(folder, "store", "check")
        assert not [key for key in found["orphans"] if ".tmp-" not in key], found
        os._exit(0)


def in_child(work, *arguments):
    if child := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    try:
        signal.alarm(60)
        asyncio.run(work(*arguments))
    except BaseException:  # noqa: BLE001 - a child must not return into its parent's code
        traceback.print_exc()
    os._exit(1)


def main(place, job, step):
    base = place / "base.img"
    told = place / "told"
    subprocess.run(
        ["mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", base, "6M"], check=True, capture_output=True
    )
    with mounted(base) as folder:
        asyncio.run(prepare(folder))
        subprocess.run(["sync", "-f", folder], check=True)
    for number in itertools.count(1, step):
        told.unlink(missing_ok=True)
        image = copy_image(base, place / "killed.img")
        with mounted(image) as folder:
            code = in_child(crash, folder, job, number, told)
            assert code in {0, -signal.SIGKILL}
            cut = copy_image(image, place / "cut.img")
            assert in_child(recover, folder, job, told) == 0, f"after SIGKILL at call {number}"
        with mounted(cut) as folder:
            assert in_child(recover, folder, job, told) == 0, f"after a power cut at call {number}"
        if code == 0:
            return


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]))
