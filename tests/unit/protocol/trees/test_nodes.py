"""The stored form of a tree."""

import pytest

from protocol.errors import ObjectCorrupt
from protocol.trees.nodes import EMPTY, TreeEntry, blobs, find, walk, write_bytes, write_list
from tests.support.folders import Blobs, stored


def tree_of(kept, files):
    entries = [TreeEntry(name, "file", len(data), write_bytes(kept.put, data)) for name, data in files]
    return write_list(kept.put, b"", "folder", entries).digest


def test_the_bytes_are_as_the_format_says():
    kept = Blobs()
    tree_of(kept, [(b"a", b"hi")])
    [(name, file), (_, node)] = kept.items()
    assert file == b"\0hi"
    assert node == b"\x01\x91\x94\xc4\x01a\xa4file\x02\xd9\x43" + name.encode()


def test_one_more_file_in_a_huge_folder_makes_a_few_small_blobs():
    kept = Blobs()
    seen = set()
    files = [(b"%05d" % number, b"x") for number in range(10_000)]
    assert set(blobs(kept.get, tree_of(kept, files), seen)) == set(kept)
    tree = tree_of(kept, [(b"0", b"new"), *files])
    assert sum(len(kept[name]) for name in blobs(kept.get, tree, seen)) < 50_000
    assert seen == set(kept)
    assert [path for path, _ in walk(kept.get, tree)] == [b"0", *dict(files)]
    assert find(kept.get, tree, b"0").size == 3
    assert find(kept.get, tree, b"0/0") is None


@pytest.mark.parametrize("names", [[b".."], [b"."], [b""], [b"a/b"], [b"/a"], [b"a\0"], [b"a", b"a"], [b"b", b"a"]])
def test_names_that_no_folder_can_have_are_refused(names):
    kept = Blobs()
    with pytest.raises(ObjectCorrupt, match="invalid or out-of-order folder entry"):
        stored(kept.get, tree_of(kept, [(name, b"") for name in names]))


def test_an_entry_that_does_not_fit_its_blob_is_refused():
    kept = Blobs()
    two = write_bytes(kept.put, b"12")
    wrong = [
        ("file", 1, two),
        ("file", 3, two),
        ("folder", 2, two),
        ("pipe", 2, two),
        ("file", 2, "../x"),
        ("part", 0, EMPTY),
    ]
    for entry in wrong:
        with pytest.raises(ObjectCorrupt):
            stored(kept.get, write_list(kept.put, b"", "folder", [TreeEntry(b"a", *entry)]).digest)
