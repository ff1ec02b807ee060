"""The changes between two trees, made on a third."""

import pytest

from participant.runtime.workspaces.folder import Folder
from protocol.trees.merge import apply, overlay, revert
from tests.support.folders import FOLDER, Blobs, write

A = b"a"
B = b"bb"
C = b"ccc"
CASES = {
    "other files": ({"d/x": A}, {"d/x": B}, {"d/x": A, "d/y": C}, {"d/x": B, "d/y": C}, []),
    "the same change": ({"x": A}, {"x": B}, {"x": B, "y": C}, {"x": B, "y": C}, []),
    "both make a folder": ({}, {"d/x": A}, {"d/y": B}, {"d/x": A, "d/y": B}, []),
    "a removed folder has a new file": ({"d/x": A}, {}, {"d/x": A, "d/y": B}, {"d/y": B}, []),
    "a removed folder was emptied": ({"d/x": A}, {}, {"d": FOLDER}, {}, []),
    "both change a file": ({"d/x": A}, {"d/x": B}, {"d/x": C}, {"d/x": C}, [b"d/x"]),
    "a changed file is gone": ({"d/x": A}, {"d/x": B}, {}, {}, [b"d/x"]),
    "a removed file was changed": ({"d/x": A}, {}, {"d/x": B}, {"d/x": B}, [b"d/x"]),
}


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_only_what_has_changed_is_changed_and_conflicts_are_reported(tmp_path, case):
    *folders, conflicts = case
    blobs = Blobs()
    for at, files in enumerate(folders):
        write(tmp_path / str(at), files)
    before, after, onto, merged = (Folder(tmp_path / str(at), blobs).save() for at in range(4))
    assert apply(blobs, (before, after), onto) == revert(blobs, [(after, before)], onto) == (merged, conflicts)
    assert apply(blobs, (before, after), onto, overwrite=True) == (after if conflicts else merged, [])


def trees(root, blobs, *folders):
    for number, files in enumerate(folders):
        write(root / str(number), files)
        yield Folder(root / str(number), blobs).save()


@pytest.mark.parametrize(
    ("before", "after", "present", "conflict"),
    [({"d": A}, {}, {"d/new": B}, b"d"), ({".git/x": A}, {".git/x": B}, {".git/x": B, ".git/y": C}, b".git")],
)
def test_overwrite_destroys_no_repository_and_no_other_path(tmp_path, before, after, present, conflict):
    blobs = Blobs()
    before, after, present = trees(tmp_path, blobs, before, after, present)
    assert revert(blobs, [(before, after)], present, overwrite=True) == (present, [conflict])


def test_overlay_has_all_paths_but_never_mixes_two_repositories(tmp_path):
    blobs = Blobs()
    under = {"d/x": A, "d/y": A, "e/z": A, ".git/x": A}
    over = {"d/x": B, "e": B, ".git/y": B}
    lower, upper, both = trees(tmp_path, blobs, under, over, over | {"d/y": A})
    assert overlay(blobs, lower, upper) == both


def test_revert_preserves_an_edit_made_between_two_change_sets(tmp_path):
    blobs = Blobs()
    start, first, edited, second = trees(tmp_path, blobs, {}, {"x": A}, {"x": B}, {"x": C})
    assert revert(blobs, [(start, first), (edited, second)], second) == (edited, [b"x"])
    assert revert(blobs, [(start, first), (edited, second)], second, overwrite=True) == (start, [])
