"""Which effect ledgers hold what an agent has done, and which of these the present one includes."""

import pytest

from participant.effects.coverage import (
    MANY,
    NONE,
    SHARED,
    LedgerCoverage,
    added,
    covered_by_none,
    covered_by_shared,
    shown,
    unnamed,
)
from participant.runtime.persistence.disk.folder import LocalFolder, WriterId
from participant.runtime.persistence.disk.turn_base import TurnBase, read_base, write_base
from participant.runtime.persistence.ledgers.local_ledger import LATE_FILE, LOG_NAME, NAME_FILE, LocalEffects
from protocol.errors import StoreError
from protocol.limits import LEDGERS_CARRIED_MAX
from protocol.outputs.output import FencingToken

OURS = "p1/aaaa"
THEIRS = "p2/bbbb"


def reach(**changes: bool) -> LedgerCoverage:
    return LedgerCoverage(OURS, "p1", **({"adopted": False, "late": False} | changes))


def test_a_ledger_covers_itself_and_no_other_one():
    for coverage in (reach(), reach(adopted=True), reach(late=True)):
        assert coverage.covers(OURS)
        assert coverage.covers(NONE), "no step was made"
        assert not any(coverage.covers(name) for name in (THEIRS, "p1/bbbb", SHARED, MANY))
        assert not any(coverage.covers(unnamed(other, 0)) for other in ("p2", "", "p11"))


def test_adopted_folder_covers_steps_of_an_unnamed_ledger():
    assert reach(adopted=True).covers(unnamed("p1", 7))
    assert reach(adopted=True).covers(unnamed("p1", 0))
    assert not reach().covers(unnamed("p1", 7))


def test_first_folder_covers_all_steps_since_the_start():
    assert reach().covers(unnamed("p1", 0))
    assert not reach(late=True).covers(unnamed("p1", 0))


def test_shared_ledger_covers_all_steps_outside_local_folders():
    assert all(map(covered_by_shared, (SHARED, NONE, unnamed("p1", 3), unnamed("", 0))))
    assert not any(map(covered_by_shared, (OURS, MANY)))


def test_a_participant_without_steps_remembers_the_ledgers_of_other_participants():
    assert all(map(covered_by_none, (NONE, unnamed("p1", 3))))
    assert not any(map(covered_by_none, (OURS, SHARED, MANY)))


def test_too_many_ledgers_collapse_into_one_uncovered_ledger():
    names = [f"p{number}/{number}" for number in range(LEDGERS_CARRIED_MAX)]
    known = added({}, names)
    assert list(known) == names
    assert added(known, names[:3]) is known
    assert list(added(known, [OURS])) == [MANY]
    assert list(added({MANY: None}, [])) == [MANY]


def test_descriptions_include_hosts_and_ledger_names():
    assert shown([THEIRS, OURS, "p1@4"]) == "p1, p2, whose effect ledger is not known here (p1/aaaa, p1@4, p2/bbbb)"
    assert shown([unnamed("", 0)]).startswith("another participant, whose")


# --- in a folder -----------------------------------------------------------------------------------------------------


def effects(folder) -> LocalEffects:
    made = LocalEffects(LocalFolder(folder, "p1"), cluster="shop", participant="p1")
    made.prepare()
    return made


def test_a_ledger_has_one_name_as_long_as_its_folder_is_there(tmp_path):
    name = effects(tmp_path / "a").ledger_name
    assert name.startswith("p1/")
    assert effects(tmp_path / "a").ledger_name == name
    assert effects(tmp_path / "b").ledger_name != name
    (tmp_path / "a" / "p1" / LOG_NAME / NAME_FILE).unlink()
    assert effects(tmp_path / "a").ledger_name != name


def test_concurrent_processes_agree_on_the_ledger_name(tmp_path, monkeypatch):
    first, second = (LocalEffects(LocalFolder(tmp_path, "p1"), cluster="shop", participant="p1") for _ in range(2))
    files = first._folder.files(LOG_NAME)
    monkeypatch.setattr(first._folder, "files", lambda _: files)
    names = files.names

    def overtaken() -> list[str]:
        found = names()
        second.prepare()
        return found

    monkeypatch.setattr(files, "names", overtaken)
    first.prepare()
    assert first.ledger_name == second.ledger_name


@pytest.mark.parametrize("what", ["folder", "segments"])
async def test_a_ledger_from_an_older_build_covers_all_steps_of_its_participant(tmp_path, what):
    older = LocalEffects(LocalFolder(tmp_path, "p1"), cluster="shop", participant="p1")
    await older.open(FencingToken("p1", 1, 4))
    await older.aclose()
    if what == "segments":
        (tmp_path / "p1" / "owner.json").unlink()
    for _ in range(2):
        assert effects(tmp_path).covers(unnamed("p1", 3))
        assert effects(tmp_path).covers(unnamed("p1", 0))
    assert not effects(tmp_path / "lost").covers(unnamed("p1", 3))


def test_late_start_in_a_new_folder_is_recorded_for_later_processes(tmp_path):
    first = effects(tmp_path)
    assert first.covers(unnamed("p1", 0))
    first.came_late()
    first.came_late()
    assert not first.covers(unnamed("p1", 0))
    assert not effects(tmp_path).covers(unnamed("p1", 0))
    assert (tmp_path / "p1" / LOG_NAME / LATE_FILE).is_file()


def test_return_to_a_previously_used_folder_is_not_a_late_start(tmp_path):
    effects(tmp_path)
    LocalFolder(tmp_path, "p1").take_over(WriterId(1, 1))
    again = effects(tmp_path)
    again.came_late()
    assert again.covers(unnamed("p1", 0))


def test_a_process_that_died_before_owning_the_folder_did_not_start_there(tmp_path):
    effects(tmp_path)
    again = effects(tmp_path)
    again.came_late()
    assert not again.covers(unnamed("p1", 0))


def test_a_name_that_cannot_be_read_is_an_error_that_says_where_it_is(tmp_path):
    effects(tmp_path)
    (tmp_path / "p1" / LOG_NAME / NAME_FILE).write_bytes(b"{")
    with pytest.raises(StoreError, match=NAME_FILE):
        effects(tmp_path)


def test_a_base_of_a_turn_log_without_ledgers_is_read(tmp_path):
    """Of an older build."""
    folder = LocalFolder(tmp_path, "p1")
    base = TurnBase(
        cluster="shop", participant="p1", incarnation=1, session=2, line=2, position=0, at=1, agents=("shop/main",)
    )
    write_base(folder, base)
    assert b"ledgers" not in (folder.path / "turns.json").read_bytes()
    assert read_base(folder) == base
