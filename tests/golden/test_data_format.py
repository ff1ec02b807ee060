"""The number of the format in a program's folder: when it is raised, and who is refused."""

import json
import shutil
import socket

import pytest

from cleancut import Participant
from coordinator.runtime import data_folder
from coordinator.runtime.data_folder import DataDir
from participant.runtime.offline import folder_reader
from protocol.data_format import DATA_FORMAT
from protocol.errors import ConfigError, ObjectCorrupt
from protocol.offline.archive import Archive
from protocol.storage import moving
from tests.golden.three_logs import GOLDEN, own, take_over
from tests.golden.till import Till

__all__ = ["own"]  # Imported fixtures.


MARKS = "store/three-logs/format.json", "local/main/owner.json"


async def run(folder, **settings):
    async with Participant(Till("a"), folder=folder, durability="turn", **settings) as participant:
        await participant.wait_idle()


def numbers(folder):
    return [json.loads((folder / name).read_text()).get("format", 1) for name in MARKS]


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


async def test_a_successful_start_upgrades_the_data_format(own):
    folder = own.parents[1]
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(ConfigError, match="http"):
        await run(folder, http=f"127.0.0.1:{taken.getsockname()[1]}")
    assert numbers(folder) == [1, 1]
    await run(folder)
    assert numbers(folder) == [DATA_FORMAT] * 2
    with pytest.raises(ValueError, match="a later version of Cleancut"):
        int(json.loads((own / "owner.json").read_text())["incarnation"])  # as the releases read it


@pytest.mark.parametrize("mark", MARKS)
async def test_a_later_format_is_refused_and_stays_as_it_is(own, mark):
    path = own.parents[1] / mark
    path.write_text(json.dumps(json.loads(path.read_text()) | {"format": DATA_FORMAT + 1}))
    before = contents(path.parent)
    with pytest.raises(ConfigError, match=f"has format {DATA_FORMAT + 1}, and this version"):
        await run(own.parents[1])
    assert contents(path.parent) == before


def test_commands_do_not_read_a_folder_of_a_later_format(own):
    (own / "owner.json").write_text(json.dumps({"format": DATA_FORMAT + 1}))
    with pytest.raises(ConfigError, match=f"has format {DATA_FORMAT + 1}"):
        folder_reader.effects_page(own)


async def test_a_folder_of_format_1_is_not_taken_by_another_cluster(own):
    (own / "cluster").write_text("ab" * 16)
    before = contents(own)
    with pytest.raises(ConfigError, match="belongs to the cluster with the identity abab"):
        await run(own.parents[1])
    assert contents(own) == before


def test_files_left_by_a_refused_release_are_removed(own):
    take_over(own)
    (own / "effects").mkdir()
    shutil.copy(GOLDEN / "local/main/effects/name.json", own / "effects")
    take_over(own)
    assert not (own / "effects").exists()


def test_coordinator_folder_keeps_its_format_until_upgraded_and_a_newer_format_is_refused(tmp_path):
    mark = tmp_path / "identity.json"
    mine = {"cluster": "shop", "id": "c1"}
    mark.write_text(json.dumps(mine))
    with DataDir(tmp_path, cluster="shop", coordinator="c1") as folder:
        assert json.loads(mark.read_text()) == mine
        folder.raise_format()
    assert json.loads(mark.read_text())["format"] == DATA_FORMAT
    assert "a later version" in json.loads(mark.read_text())["id"], "the releases refuse the folder with this text"
    mark.write_text(json.dumps(mine | {"format": DATA_FORMAT + 1}))
    with pytest.raises(ConfigError, match=f"has format {DATA_FORMAT + 1}"):
        DataDir(tmp_path, cluster="shop", coordinator="c1")


def test_an_archive_of_a_later_format_is_refused(tmp_path):
    before, found, after = GOLDEN.with_name("format-2.cleancut").read_bytes().rpartition(b',"format":1}')
    assert found
    (tmp_path / "later").write_bytes(before + b',"format":9}' + after)
    with (tmp_path / "later").open("rb") as file, pytest.raises(ObjectCorrupt, match="has format 9"):
        Archive(file, "later").verify(None)


async def test_a_folder_of_format_4_opens_and_is_upgraded(own):
    folder = own.parents[1]
    await run(folder)
    for name in MARKS:
        path = folder / name
        path.write_text(json.dumps(json.loads(path.read_text()) | {"format": 4}))
    await run(folder)
    assert numbers(folder) == [DATA_FORMAT] * 2


def test_stored_markers_that_read_like_messages_keep_their_text():
    assert data_folder._LATER == " (written by a later version of Cleancut: go on with that one)"
    assert moving._FILLING == "is not whole yet: run the move to it again"
