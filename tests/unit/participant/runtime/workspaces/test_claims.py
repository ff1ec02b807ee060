"""Which folder an agent gets, and which it is refused."""

import subprocess
import sys
from pathlib import Path

import pytest

from participant.runtime.workspaces.claims import check_pattern, claim, folder_of
from protocol.errors import ConfigError


def test_each_name_gets_its_own_folder_under_the_pattern(tmp_path):
    names = [
        "ann",
        "Ann Lee",
        ".git",
        "%2Egit",
        "...",
        "..\\x",
        "~",
        "{kind}",
        "coder",
        "é" * 127,
        "%" * 254,
        "%" * 253,
    ]
    paths = [folder_of(tmp_path / "{kind}/{name}", f"coder/{name}") for name in names]
    for path in paths:
        path.mkdir(parents=True)
    assert {path.parent for path in paths} == {tmp_path / "coder"}
    assert [path.name for path in paths[:3]] == ["ann", "Ann Lee", "%2Egit"]


@pytest.mark.parametrize("name", ["..", "../x", "/x", "", "a\0", "link"])
def test_no_name_escapes_the_root_folder(tmp_path, name):
    (tmp_path / "link").symlink_to("..")
    with pytest.raises(ConfigError):
        folder_of(tmp_path / "{name}/src", f"coder/{name}")


@pytest.mark.parametrize(
    "pattern", ["", "p/{id}", "p/{}", "p/{name", "p/{name}/..", "$HOME/{name}", "C:\\{name}", None]
)
def test_an_invalid_pattern_is_refused(pattern):
    with pytest.raises(ConfigError, match="workspace"):
        check_pattern(pattern)


@pytest.mark.parametrize(
    ("path", "why"),
    [
        ("/", "is the root"),
        ("homes/me", "is a home"),
        ("homes", "contains the home"),
        ("app/data", "is Cleancut's own"),
        ("app/data/store", "is inside Cleancut's own"),
        ("app", "contains Cleancut's own"),
        ("p/ann", "is the workspace of coder/ann"),
        ("p/ann/in", "is inside the workspace of coder/ann"),
        ("p", "contains the workspace of coder/ann"),
        ("file/in", "cannot be made or opened"),
    ],
)
def test_a_folder_that_is_not_free_is_refused_and_nothing_is_made(tmp_path, monkeypatch, path, why):
    monkeypatch.setenv("HOME", str(tmp_path / "homes/me"))
    (tmp_path / "file").touch()
    held = claim(tmp_path / "p/ann", "coder/ann")
    with pytest.raises(ConfigError, match=f"coder/bob cannot have .* which {why}"):
        claim(tmp_path / path, "coder/bob", [tmp_path / "app/data"])
    held.release()
    assert sorted(child_path.name for child_path in tmp_path.rglob("*")) == ["ann", "file", "p"]
    claim(tmp_path / "p", "coder/bob").release()


def test_another_process_holds_its_folder_until_it_dies(tmp_path: Path):
    code = (
        "import sys; from participant.runtime.workspaces.claims import claim; claim(sys.argv[1], 'a/b'); "
        "input('held\\n')"
    )
    with subprocess.Popen(
        [sys.executable, "-c", code, tmp_path / "p/ann"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as other:
        assert other.stdout.readline() == b"held\n"
        for path in ("p", "p/ann", "p/ann/in"):
            with pytest.raises(ConfigError, match="in another process"):
                claim(tmp_path / path, "coder/bob")
        claim(tmp_path / "p/bob", "coder/bob").release()
        other.kill()
    claim(tmp_path / "p/ann", "coder/bob").release()
