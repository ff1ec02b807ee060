"""A file that is far too deep or too large is refused as a wrong file, or passed over if nothing rests on it."""

import asyncio
import os
import shutil

import pytest

from coordinator.cli.root import run
from participant import Agent, Participant
from protocol.errors import SnapshotError
from protocol.system.reading import SMALL_BYTES_MAX

DEEP = '{"x": ' + "[" * 1_000_000 + "]" * 1_000_000 + "}"


def pay() -> int:
    return 1


class Payer(Agent, kind="payer"):
    async def on_start(self, ctx):
        await ctx.step(pay)


async def start(folder):
    async with Participant(Payer("main"), folder=folder) as participant:
        await participant.wait_idle()


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    folder = tmp_path_factory.mktemp("wrong-files") / "shop"
    asyncio.run(start(folder))
    return folder


@pytest.mark.parametrize(
    "spoil",
    [lambda path: path.write_text(DEEP), lambda path: os.truncate(path, 2 * SMALL_BYTES_MAX)],
    ids=["deep", "large"],
)
@pytest.mark.parametrize(
    ("name", "refused"),
    [
        ("cleancut.json", True),
        ("local/main/owner.json", True),
        ("local/main/log/name.json", True),
        ("local/main/processes.json", False),
        ("coordinator/ages.json", False),
        ("coordinator/program.json", False),
    ],
)
def test_an_invalid_file_in_a_data_folder_is_reported(shop, tmp_path, capsys, name, refused, spoil):
    folder = shutil.copytree(shop, tmp_path / "shop")
    (folder / "local/main/original").unlink()  # so that it counts as moved
    spoil(folder / name)
    run(["status", "--dir", str(folder)])
    assert "a bug" not in capsys.readouterr().err
    if refused:
        with pytest.raises(SnapshotError, match=name):
            asyncio.run(start(folder))
    else:
        asyncio.run(start(folder))
        assert (folder / name).stat().st_size < SMALL_BYTES_MAX


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("x = " + "[" * 5_000 + "]" * 5_000, "levels deep"),
        ("store = " + "{a=" * 5_000 + "1" + "}" * 5_000, "levels deep"),
        ("store" + ".a" * 990 + " = 1", "levels deep"),
        ("[store" + ".a" * 200_000 + "]", "levels deep"),
        ("lease_ms = " + "9" * 5_000, "64 bits"),
        ("[policy]\ninterval_ms = [0x" + "f" * 5_000 + "]", "64 bits"),
        ("#" * 2 * SMALL_BYTES_MAX, "more than 4 MiB"),
    ],
    ids=["lists", "tables", "dotted", "long key", "digits", "hex", "large"],
)
def test_an_invalid_coordinator_settings_file_is_reported(tmp_path, capsys, text, why):
    (tmp_path / "c1.toml").write_text(text)
    assert run(["coordinator", "--config", str(tmp_path / "c1.toml"), "--check"]) == 2
    said = capsys.readouterr().err
    assert why in said
    assert "c1.toml" in said


def test_an_endless_file_is_refused(capsys):
    assert run(["coordinator", "--config", "/dev/zero", "--check"]) == 2
    assert "more than 4 MiB" in capsys.readouterr().err
