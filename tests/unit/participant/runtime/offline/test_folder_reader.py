"""A participant's local folder, read by somebody else: damaged, in use, or as it should be.

Nothing in it ever changes.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any

import pytest

from participant.effects.entries import Entry, Kind, State
from participant.logs.parts import PartName, RecordRun
from participant.logs.recovery import LogIdentity
from participant.logs.segment import segment_name
from participant.runtime.offline import folder_reader
from participant.runtime.persistence.disk.folder import LocalFolder, WriterId
from participant.runtime.persistence.disk.log_files import LogFiles
from participant.runtime.persistence.ledgers.local_ledger import LocalEffects
from protocol.errors import ObjectCorrupt, StoreError
from protocol.outputs.output import FencingToken
from protocol.system.files import FolderFiles
from tests.support.clusters.operator_world import log_turns, turn_record

if TYPE_CHECKING:
    from pathlib import Path

FENCE = FencingToken("p1", 1, 1)


def entry(number: int, **changes: Any) -> Entry:
    fields: dict[str, Any] = {
        "token": f"{number:032x}",
        "kind": Kind.STEP,
        "agent": f"buyer/{number % 2}",
        "message_id": bytes(16),
        "name": "charge",
        "ordinal": number,
        "intent": b"i",
        "shown": f"({number},)",
        "payload": b"",
        "participant": "p1",
        "incarnation": 1,
        "session": 1,
        "claim_id": b"%d" % number,
        "claimed_at": 1_000_000_000 * (number + 1),
    }
    return Entry(**{**fields, **changes})


async def effects_of(root: Path, count: int, participant: str = "p1") -> LocalEffects:
    """Every third is in doubt, the others are done."""
    effects = LocalEffects(LocalFolder(root, participant), cluster="shop", participant=participant)
    fence = FencingToken(participant, 1, 1)
    await effects.open(fence)
    for number in range(count):
        made = entry(number, participant=participant)
        await effects.claim(made, fence)
        if number % 3:
            await effects.end(made.token, fence, made.claim_id, State.DONE, result=b"\x07")
    return effects


def contents(folder: Path) -> dict[str, bytes]:
    return {str(path): path.read_bytes() for path in sorted(folder.rglob("*")) if path.is_file()}


def test_missing_or_empty_folder_is_an_error_and_is_not_modified(tmp_path: Path):
    for read in (folder_reader.effects_page, folder_reader.questions_page, folder_reader.logged_agents):
        with pytest.raises(StoreError, match="ENOENT"):
            read(tmp_path / "nowhere")
        with pytest.raises(StoreError, match="no participant's"):
            read(tmp_path)
    assert list(tmp_path.iterdir()) == []


async def test_effects_are_read_while_their_participant_writes_and_nothing_is_touched(tmp_path: Path):
    effects = await effects_of(tmp_path, 9)
    before = contents(tmp_path)
    found = folder_reader.effects_page(tmp_path)
    assert found["participants"] == ["p1"]
    assert [effect["ordinal"] for effect in found["effects"]] == list(range(8, -1, -1))
    assert [effect["result"] for effect in found["effects"] if effect["state"] == "done"] == [7] * 6
    doubtful = folder_reader.effects_page(tmp_path / "p1", in_doubt=True)
    assert [(effect["ordinal"], effect["standing"]) for effect in doubtful["effects"]] == [
        (n, "in-doubt") for n in (6, 3, 0)
    ]
    assert [effect["ordinal"] for effect in folder_reader.effects_page(tmp_path, agent="buyer/1")["effects"]] == [
        7,
        5,
        3,
        1,
    ]
    assert contents(tmp_path) == before
    await effects.claim(entry(9), FENCE)
    assert len(folder_reader.effects_page(tmp_path)["effects"]) == 10
    await effects.aclose()


async def test_pages_of_several_participants_continue_where_they_ended(tmp_path: Path):
    for name in ("p1", "p2"):
        await (await effects_of(tmp_path, 5, name)).aclose()
    page = folder_reader.effects_page(tmp_path, limit=3)
    assert page["participants"] == ["p1", "p2"]
    assert page["more"] is True
    assert len(page["effects"]) == 3
    page = folder_reader.effects_page(tmp_path, limit=30, before=page["effects"][-1]["cursor"])
    assert page["more"] is False
    assert 1 <= len(page["effects"]) <= 7


async def test_open_questions_are_read_and_those_of_turns_that_are_over_are_not(tmp_path: Path):
    effects = await effects_of(tmp_path, 0)
    for number in range(4):
        await effects.claim(entry(number, kind=Kind.QUESTION, name="", payload=b"\xa3Ok?"), FENCE)
    await effects.end(f"{1:032x}", FENCE, b"", State.DONE, result=b"\xc3")
    await effects.close_turn([f"{2:032x}"], 0, FENCE)
    await effects.aclose()
    found = folder_reader.questions_page(tmp_path)
    assert [(question["token"][-1], question["question"]) for question in found["questions"]] == [
        ("3", "Ok?"),
        ("0", "Ok?"),
    ]
    assert folder_reader.effects_page(tmp_path)["effects"] == []


async def test_a_torn_tail_is_skipped_and_damage_is_reported(tmp_path: Path):
    await (await effects_of(tmp_path, 6)).aclose()
    path = tmp_path / "p1" / "log" / segment_name(1)
    whole = path.read_bytes()
    path.write_bytes(whole[:-3])
    assert len(folder_reader.effects_page(tmp_path)["effects"]) == 6, "the last change was an end"
    path.write_bytes(whole[: len(whole) // 2] + bytes([whole[len(whole) // 2] ^ 1]) + whole[len(whole) // 2 + 1 :])
    with pytest.raises(ObjectCorrupt, match="damaged at byte"):
        folder_reader.effects_page(tmp_path)
    path.write_bytes(b"")
    with pytest.raises(ObjectCorrupt, match="too short"):
        folder_reader.effects_page(tmp_path)


def test_history_is_read_from_the_newest_segment_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    log_turns(tmp_path / "p1", "buyer/a", 40, segment_bytes=1_500)
    read: list[str] = []
    real = FolderFiles.read

    def noted(self: FolderFiles, name: str) -> bytes:
        read.append(name)
        return real(self, name)

    monkeypatch.setattr(FolderFiles, "read", noted)
    page = folder_reader.history_page(tmp_path / "p1", "buyer/a", limit=3)
    assert page.more
    assert [turn["outcome"] for turn in page.rows] == ["committed", "committed", "dead-letter"]
    assert len(read) <= 2 < len(list((tmp_path / "p1" / "log").iterdir()))
    seen = [turn["number"] for turn in page.rows]
    while page.more:
        page = folder_reader.history_page(tmp_path / "p1", "buyer/a", limit=7, before=seen[0])
        seen = [turn["number"] for turn in page.rows] + seen
    assert seen == sorted(set(seen))
    assert len(seen) == 41
    assert folder_reader.history_page(tmp_path / "p1", "buyer/b").rows == []


def test_log_is_read_whole_during_concurrent_appends_and_truncation(tmp_path: Path):
    """What is read is always an unbroken run of turns up to a newest one that only grows."""
    folder = tmp_path / "p1" / "log"
    log = LogFiles(FolderFiles.made(folder), LogIdentity("shop", "p1"), segment_bytes=4_000)
    log.begin(WriterId(1, 1))
    stop = threading.Event()
    cuts = threading.Semaphore(0)  # a reader that is disturbed `TRIES` times in a row rightly gives up

    def write() -> None:
        while not stop.is_set():
            first = log.extent(PartName.TURNS).next
            data = b"".join(turn_record("buyer/a", first + more) for more in range(3))
            log.write({PartName.TURNS: RecordRun(first, 3, data)}, sync=True)
            if first % 30 == 1 and cuts.acquire(blocking=False):
                log.drop(PartName.TURNS, first - 40)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        newest = reads = 0
        while newest < 1_500 or reads <= 5:
            while cuts.acquire(blocking=False):
                pass
            cuts.release(folder_reader.TRIES // 4)
            page = folder_reader.history_page(tmp_path / "p1", "buyer/a", limit=60)
            numbers = [turn["number"] for turn in page.rows]
            if not numbers:
                continue  # the first segment has no name yet
            assert numbers == list(range(numbers[0], numbers[-1] + 1))
            assert numbers[-1] >= newest
            newest = numbers[-1]
            reads += 1
    finally:
        stop.set()
        writer.join()
        log.close()


def test_concurrent_drops_that_keep_file_names_are_not_mistaken_for_damage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    log = LogFiles(
        FolderFiles.made(tmp_path / "p1" / "log"), LogIdentity("shop", "p1"), segment_bytes=1, input_bytes=16
    )
    log.begin(WriterId(1, 1))
    for number in range(1, 7):  # the input keeps each segment a file of its own
        runs = {
            PartName.TURNS: RecordRun(number, 1, turn_record("buyer/a", number)),
            PartName.INPUTS: RecordRun(number, 1, b"\xa1x"),
        }
        log.write(runs, sync=True)
    names = sorted((tmp_path / "p1" / "log").iterdir())
    drops = [4, 3, 2]
    read = LogFiles.read

    def overtaken(self: LogFiles, part: PartName, after: int, before: int | None = None) -> Any:
        if drops and after + 2 == drops[-1]:
            log.drop(part, drops.pop())
        return read(self, part, after, before)

    monkeypatch.setattr(LogFiles, "read", overtaken)
    page = folder_reader.history_page(tmp_path / "p1", "buyer/a")
    assert [turn["number"] for turn in page.rows] == [4, 5, 6]
    assert drops == []
    assert sorted((tmp_path / "p1" / "log").iterdir()) == names
    log.close()


def test_segments_that_an_epoch_covered_may_be_gone(tmp_path: Path):
    log_turns(tmp_path / "p1", "buyer/a", 40, segment_bytes=1_500)
    log = LogFiles(FolderFiles(tmp_path / "p1" / "log"), None)
    log.begin(WriterId(1, 1))
    log.drop(PartName.TURNS, 20)
    page = folder_reader.history_page(tmp_path / "p1", "buyer/a", limit=1_000)
    assert page.more is False
    assert 1 < len(page.rows) < 41
    (agent,) = folder_reader.logged_agents(tmp_path)
    assert agent["agent"] == "buyer/a"
    assert agent["participant"] == "p1"
    assert agent["turns"] == len(page.rows) - 1
    sorted((tmp_path / "p1" / "log").iterdir())[1].unlink()
    with pytest.raises(ObjectCorrupt, match="those between are missing"):
        folder_reader.history_page(tmp_path / "p1", "buyer/a", limit=1_000)


def test_turns_with_huge_outputs_fit_into_a_page_anyway(tmp_path: Path):
    log_turns(tmp_path / "p1", "buyer/a", 3, payload=3 << 20)
    page = folder_reader.history_page(tmp_path / "p1", "buyer/a", limit=10)
    assert [turn["outcome"] for turn in page.rows] == ["committed"] * 3 + ["dead-letter"]
    assert page.rows[0]["outputs"]["left_out_bytes"] > 3 << 20
    assert page.rows[0]["steps"][0]["result"] == 0


def test_the_participant_that_has_the_turns_is_found_among_several(tmp_path: Path):
    log_turns(tmp_path / "p1", "buyer/a", 2)
    log_turns(tmp_path / "p2", "buyer/b", 2)
    found = folder_reader.history_document(tmp_path, "buyer/b")
    assert found is not None
    assert found["participant"] == "p2"
    assert len(found["turns"]) == 3
    assert folder_reader.history_document(tmp_path, "buyer/c") is None
