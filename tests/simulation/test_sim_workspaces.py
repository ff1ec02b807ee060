"""Workspaces under the simulator's faults: a folder always says what the other fields of its agent say."""

from dataclasses import dataclass
from pathlib import Path

import pytest

from cleancut import Agent, Context, DidNotHappen, handler, simulate, value, workspace
from participant.runtime.workspaces.tracker import ChangeTracker
from participant.runtime.workspaces.working_copy import WorkingCopy
from protocol.undo.orders import Undo
from tests.support.folders import read, write
from tests.support.programs.generated_files import append


@dataclass
class Word:
    text: str
    hops: int


class Scribe(Agent, kind="scribe"):
    files = workspace("projects/{name}")
    words = value(list[str], default=[])
    wrong = value(str, default="")

    @handler
    async def on_word(self, ctx: Context, word: Word) -> None:
        own = f"{word.text}{word.hops}"
        await ctx.step(append, self.files / "all", own, repeatable=True)
        await ctx.sleep(0.05)
        await ctx.step(append, self.files / own, own, repeatable=True)
        self.words.append(own)
        wanted = {word: f"{word} ".encode() for word in self.words}
        if (found := read(self.files.path)) != wanted | {"all": b"".join(wanted.values())}:
            self.wrong = f"the folder has {found} after {self.words}"
        if word.hops:
            ctx.send(f"scribe/{word.hops % 3}", Word(word.text, word.hops - 1))


def files_are_as_the_state_says(cut):
    for row in map(cut.state, cut.agents()):
        assert not row.get("wrong"), row["wrong"]


def all_words_are_written(cut):
    assert sum(len(state.get("words", ())) for state in map(cut.state, cut.agents())) == 24


def run(seeds):
    start = [(f"scribe/{text}", Word(text, 11)) for text in "ab"]
    simulate(
        hosts=[Scribe],
        start=start,
        invariant=files_are_as_the_state_says,
        eventually=all_words_are_written,
        seeds=seeds,
    )


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.thorough(but=["2"])
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seeds", [2, 40])
def test_the_files_are_right_and_the_real_folder_is_not_touched(seeds):
    write(Path(), {"projects/a/all": b"mine"})
    run(range(seeds))
    assert read(Path("projects")) == {"a/all": b"mine"}


@pytest.mark.thorough
@pytest.mark.parametrize(
    "bug", [(ChangeTracker, "_is_missing", lambda *_: False), (WorkingCopy, "roll_back", lambda *_: None)]
)
def test_a_mutant_is_caught(monkeypatch, bug):
    monkeypatch.setattr(*bug)
    with pytest.raises(AssertionError, match="the folder has"):
        run(range(40))


# --- edited messages --------------------------------------------------------------------------------------------------

VERSIONS = ["good", "good", "broken", "good", "last"]
PAYMENTS = set()
BUILDS = []
DECISIONS = []


def build(folder: Path) -> str:
    BUILDS.append(None)
    return (folder / "code").read_text()


def pay(folder: Path, token: str) -> None:
    PAYMENTS.add(token)


class Builder(Agent, kind="builder", undo=5):
    files = workspace("projects/{name}")
    built = value(list[tuple[str, str]], default=[])

    @handler
    async def on_word(self, ctx: Context, word: Word) -> None:
        (self.files / "code").write_text(word.text)
        self.built.append((word.text, await ctx.step(build, self.files.path)))
        await ctx.sleep(0.4)
        await ctx.step(pay, self.files.path, idempotent=True)


def no_result_is_stale(cut):
    for code, result in cut.state("builder/a")["built"]:
        assert code == result, "a result is stale"


def only_the_last_edit_remains(cut):
    assert [code for code, _ in cut.state("builder/a")["built"]] == ["last"]
    assert len(PAYMENTS) == 1, "the payment is repeated"
    assert len(BUILDS) <= 1 + len(DECISIONS), "a side effect has run again without a decision"


def let_it_run(step):
    DECISIONS.append(step)
    return DidNotHappen()


def reset():
    for book in (PAYMENTS, BUILDS, DECISIONS):
        book.clear()


@pytest.fixture
def undo_of_the_newest_input(monkeypatch):
    """Accept an undo that names no input. Messages in start= have no tokens, and no restore changes their order."""
    monkeypatch.setattr("participant.agents.undo.handlers.newest_input", lambda _view: "")


def edit_messages(seeds):
    messages = [message for text in VERSIONS for message in (Undo(), Word(text, 0))]
    simulate(
        lambda: [Builder("a"), Builder("b")],
        start=[("builder/a", message) for message in messages[1:]],
        invariant=no_result_is_stale,
        eventually=only_the_last_edit_remains,
        settle=let_it_run,
        reset=reset,
        seeds=seeds,
    )


@pytest.mark.thorough(but=["2"])
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seeds", [2, 40])
@pytest.mark.usefixtures("undo_of_the_newest_input")
def test_edited_messages_build_their_own_files_and_pay_once(seeds):
    edit_messages(range(seeds))


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("function", "violation"),
    [("tracker.ChangeTracker.differs_from", "is stale"), ("steps._is_external", "is repeated")],
)
@pytest.mark.usefixtures("undo_of_the_newest_input")
def test_a_mutant_of_file_inputs_is_found(monkeypatch, function, violation):
    monkeypatch.setattr(f"participant.runtime.workspaces.{function}", lambda *_: False)
    with pytest.raises(AssertionError, match=violation):
        edit_messages(range(10))


@pytest.mark.usefixtures("undo_of_the_newest_input")
def test_a_side_effect_that_runs_again_for_other_files_is_found(monkeypatch):
    monkeypatch.setattr("participant.runtime.execution.steps.reuse._may_run_again", lambda *_: True)
    with pytest.raises(AssertionError, match="without a decision"):
        edit_messages(range(1))
