"""The differences of two trees."""

import random

import pytest

from participant.runtime.workspaces.folder import Folder
from protocol.limits import DIFF_CHARS_MAX, DIFF_FILE_BYTES_MAX, DIFF_FILES_MAX
from protocol.trees import diff
from tests.support.folders import FOLDER, Blobs, write


def compared(root, old, new, **options):
    blobs = Blobs()
    write(root / "old", old)
    write(root / "new", new)
    return diff.differences(
        blobs.get, Folder(root / "old", blobs).save(), Folder(root / "new", blobs).save(), **options
    )


def test_each_kind_of_change_is_reported_as_text(tmp_path):
    old = {"a": b"1\n2\n", "b": b"\0", "c": b"x", "d": b"", "f": FOLDER, "same/a": b"1"}
    new = {"a": b"1\n\x1b[2J\xff\xc3\xa9", "b": b"\0\1", "c": ("executable", b"x"), "d/\n": ("link", b"a"), "e": FOLDER}
    new |= {"f/large": bytes(DIFF_FILE_BYTES_MAX + 1), "same/a": b"1"}
    assert list(diff.difference_lines(compared(tmp_path, old, new))) == [
        "changed file a",
        "  @@ -1,2 +1,2 @@",
        "   1",
        "  -2",
        r"  +\x1b[2J\xffé",
        r"  \ No newline at end of file",
        "changed file b (binary, 1 -> 2 bytes)",
        "changed executable c (file before, executable now)",
        "removed file d",
        r"added link d/\n",
        "  @@ -0,0 +1,1 @@",
        "  +a",
        "added folder e",
        "added file f/large (4,194,305 bytes; lines are compared up to 4 MiB)",
    ]


def test_omitted_diff_content_is_reported_and_retrievable(tmp_path):
    new = {f"in/{number}": b"x" * 999 + b"\n" for number in range(DIFF_FILES_MAX + 2)} | {"inner": b""}
    found = compared(tmp_path, {}, new)
    assert found["more"] == 3
    assert sum(len(line) for file in found["files"] for line in file["lines"]) <= DIFF_CHARS_MAX
    assert all((len(file["lines"]) == 2) != ("left out" in file["note"]) for file in found["files"])
    whole = compared(tmp_path, {}, {}, whole=True, under=b"in")
    assert [len(file["lines"]) for file in whole["files"]] == [2] * (DIFF_FILES_MAX + 2)


@pytest.mark.parametrize("steps", [0, 2000, diff.DIFF_STEPS_MAX])
def test_the_lines_lead_from_the_old_file_to_the_new_also_when_the_search_ends_early(tmp_path, monkeypatch, steps):
    monkeypatch.setattr(diff, "DIFF_STEPS_MAX", steps)
    draw = random.Random(steps)
    for _ in range(20):
        old = [str(draw.randrange(200)) for _ in range(300)]
        new = [choice for line in old for choice in draw.choices([[line], [], [line, "new"]], [30, 1, 1])[0]]
        [file] = compared(tmp_path, *({"a": "\n".join([*lines, ""]).encode()} for lines in (old, new)))["files"]
        for line in file["lines"]:
            if line[0] == "@":
                at = int(line.split("+")[1].split(",")[0]) - 1
                continue
            if line[0] != "+":
                assert old.pop(at) == line[1:]
            if line[0] != "-":
                old.insert(at, line[1:])
                at += 1
        assert old == new
