"""The changes between two trees, made on a third."""

import pytest

from participant.runtime.workspaces.folder import Folder
from protocol.trees.merge import merge
from tests.folders import FOLDER, Blobs, write

A, B, C = b"a", b"bb", b"ccc"
CASES = {
    "other files": ({"d/x": A}, {"d/x": B}, {"d/x": A, "d/y": C}, {"d/x": B, "d/y": C}, []),
    "the same change": ({"x": A}, {"x": B}, {"x": B, "y": C}, {"x": B, "y": C}, []),
    "both make a folder": ({}, {"d/x": A}, {"d/y": B}, {"d/x": A, "d/y": B}, []),
    "a removed folder has a new file": ({"d/x": A}, {}, {"d/x": A, "d/y": B}, {"d/y": B}, []),
    "a removed folder was emptied": ({"d/x": A}, {}, {"d": FOLDER}, {}, []),
    "both change a file": ({"d/x": A}, {"d/x": B}, {"d/x": C}, {"d/x": C}, [b"d/x"]),
    "a changed file is gone": ({"d/x": A}, {"d/x": B}, {}, {}, [b"d/x"]),
    "a removed file was changed": ({"d/x": A}, {}, {"d/x": B}, {"d/x": B}, [b"d/x"]),
    "a file and a folder": ({}, {"d": A}, {"d/x": B}, {"d/x": B}, [b"d"]),
}


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_only_what_has_changed_is_changed_and_conflicts_are_named(tmp_path, case):
    *folders, conflicts = case
    blobs = Blobs()
    for at, files in enumerate(folders):
        write(tmp_path / str(at), files)
    before, after, onto, merged = (Folder(tmp_path / str(at), blobs).save() for at in range(4))
    assert merge(blobs.get, blobs.put, before, after, onto, force=False) == (merged, conflicts)
    assert merge(blobs.get, blobs.put, before, after, onto, force=True) == (after if conflicts else merged, conflicts)
