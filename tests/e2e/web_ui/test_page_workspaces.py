"""The page in a browser, when a person has edited the files of `page_coder.py`."""

import sys
from contextlib import ExitStack

import pytest

from tests.e2e.web_ui.page_rig import Ui, process
from tests.support.folders import read, write

pytestmark = pytest.mark.timeout(300)

EDITED = "<img src=x> Zoë.txt"


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    """What `operator` logs in to."""
    folder = tmp_path_factory.mktemp("page")
    with ExitStack() as cleanup:
        program = cleanup.enter_context(process(sys.executable, "tests/e2e/programs/page_coder.py", str(folder)))
        assert program.stdout.readline() == "ready\n"
        yield Ui(cleanup, folder / "data")


def edited_project(shop, name):
    shop.give(f"coder/{name}", "Write", name, wait=True, names=["untouched", EDITED])
    project = shop.folder.parent / "projects" / name
    write(project, {EDITED: b"edited", "mine": b"added"})
    return project


def test_an_undo_lists_conflicts_and_leaves_them_alone(shop, tab):
    project = edited_project(shop, "ann")
    tab.open("tasks/ann/undo")
    conflicts = tab.card("Conflicts: left alone")
    tab.expect(conflicts.locator("tbody td")).to_have_text(["coder/ann", "files", EDITED, "changed"])
    tab.shows("untouched", tab.card("Workspace files of coder/ann"))
    tab.press("Undo")
    tab.confirm("Undo")
    tab.shows(f"Undone at coder/ann. Left alone: {EDITED}.")
    assert read(project) == {EDITED: b"edited", "mine": b"added"}


def test_an_undo_overwrites_conflicts_when_the_box_is_checked(shop, tab):
    project = edited_project(shop, "bob")
    tab.open("tasks/bob/undo")
    overwrite = tab.page.get_by_label("Also revert files that somebody else has changed since")
    overwrite.click()
    tab.shows(EDITED, tab.card("Workspace files of coder/bob"))
    tab.expect(overwrite).to_be_checked()
    tab.lacks(tab.page.get_by_text("Conflicts:"))
    tab.press("Undo")
    tab.confirm("Undo")
    tab.shows("Undone at coder/bob.")
    assert read(project) == {"mine": b"added"}


def test_an_epoch_warns_of_edits_that_it_lacks(shop, tab, request):
    edited_project(shop, "cy")
    full = shop.folder.parent / "full"
    full.touch()
    request.addfinalizer(full.unlink)
    tab.open("epochs")
    tab.press("Take an epoch")
    tab.shows("is committed, but the epoch may lack files")
    tab.shows("coder/cy are not saved")
