"""Every program and every command in the documentation is run exactly as the page shows it."""

import re
import shlex
import subprocess
import sys
from contextlib import closing
from functools import partial
from pathlib import Path

import click
import pytest

from coordinator.cli.root import root
from tests.support.manual.doc_pages import (
    ROOT,
    Block,
    apply_diff,
    blocks,
    commands,
    pages,
    program,
    same_shape,
    service_guides,
)
from tests.support.manual.doc_shell import DATABASE, SHOP, Shell
from tests.support.prerequisites import program as installed

pytestmark = pytest.mark.timeout(300)

NOT_RUN = "options"
"""Marks blocks for other machines and for what takes long: only their options are checked."""
IN_THE_SHOP = "<!-- test: shop -->"
PYTEST = ("-m", "pytest", "-q", "-p", "no:cacheprovider", "-o", "asyncio_mode=auto")


@pytest.fixture
def database():
    from tests.support.servers.databases import postgresql_server

    with postgresql_server() as server:
        yield f"postgresql://postgres:secret@127.0.0.1:{server.port}/postgres"


def named(page: Path) -> str:
    return str(page.relative_to(ROOT))


def with_blocks(language: str) -> list[Path]:
    return [page for page in pages() if blocks(page, language) and page not in service_guides()]


@pytest.mark.thorough(but=["README.md"])
@pytest.mark.parametrize("page", with_blocks("python"), ids=named)
def test_the_programs_of_a_page_run(page, tmp_path):
    text = program(page)
    file = tmp_path / f"page_{page.stem.replace('-', '_')}.py"  # langgraph.py would hide the package
    file.write_text(text)
    how = PYTEST if re.search(r"^(async )?def test_", text, re.MULTILINE) else ()
    done = subprocess.run(
        [sys.executable, *how, str(file)], cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == 0, f"{page}\n{done.stdout[-4000:]}\n{done.stderr[-4000:]}"


@pytest.mark.thorough(but=["README.md", "docs/fleet.md"])
@pytest.mark.parametrize("page", with_blocks("console"), ids=named)
def test_the_commands_of_a_page_do_what_it_shows(page, tmp_path, monkeypatch, request):
    if "$ curl " in page.read_text():
        installed("curl")
    if "$ mosquitto " in page.read_text():
        installed("mosquitto")
    for block in blocks(page, "python"):
        if block.file:
            (tmp_path / block.file).write_text(block.text)
    shell = Shell(tmp_path, request.getfixturevalue("database") if f"={DATABASE}" in page.read_text() else "")
    try:
        if IN_THE_SHOP in page.read_text():
            for command in commands(Block("console", "", SHOP.lstrip(), 1)):
                shell.carry_out(command)
        for block in blocks(page, "console"):
            for command in commands(block):
                if block.marker == NOT_RUN:
                    check_options(command.text, monkeypatch, folder=tmp_path)
                else:
                    shell.carry_out(command)
    finally:
        shell.close()


@pytest.mark.thorough
@pytest.mark.timeout(600)
def test_the_first_guides_build_one_service(tmp_path):
    """A reader saves, edits and runs each block as it comes, in one folder and one terminal."""
    installed("curl")
    with closing(Shell(tmp_path)) as shell:
        for page in service_guides():
            for block in blocks(page, "python", "diff", "console"):
                if block.language == "python":
                    (tmp_path / block.file).write_text(block.text)
                elif block.language == "diff":
                    apply_diff(block, tmp_path)
                else:
                    for command in commands(block):
                        shell.carry_out(command)


@pytest.mark.parametrize("page", pages(), ids=named)
def test_no_block_is_skipped(page):
    """Each names its language: one that does not is not run, and nobody would notice."""
    fences = re.findall("^```", page.read_text(), re.MULTILINE)
    assert 2 * len(blocks(page)) == len(fences)


def check_options(text: str, monkeypatch: pytest.MonkeyPatch, folder: Path = ROOT) -> None:
    """Check a command without running it: its options, its make targets, or its script, which may be in `folder`."""
    words = shlex.split(re.sub(r"\\\n|\$\(.*?\)", " ", text).partition(" #")[0])
    if words[0] == "cleancut":
        with monkeypatch.context() as patch:
            patch.setattr(click.Command, "invoke", lambda _command, _context: None)
            root.main(args=words[1:], prog_name="cleancut", standalone_mode=False)
    elif words[0] == "python" and words[1] != "-m":
        assert (ROOT / words[1]).exists() or (folder / words[1]).exists(), text
    elif words[0] == "make":
        targets = re.findall(r"^([a-z-]+):.*##", (ROOT / "Makefile").read_text(), re.MULTILINE)
        assert {word for word in words[1:] if "=" not in word} <= set(targets), text


def test_an_option_that_does_not_exist_is_found(monkeypatch):
    check_options("cleancut epoch list --limit 3", monkeypatch)
    check_options('cleancut epoch list --at "2h ago"', monkeypatch)
    find = partial(check_options, monkeypatch=monkeypatch)
    with pytest.raises(click.UsageError, match="--limits"):
        find("cleancut epoch list --limits 3")
    with pytest.raises(click.UsageError, match="no such command"):
        find("cleancut epochs list")
    with pytest.raises(AssertionError):
        find("make tests")


def test_output_is_compared_by_shape():
    table = ["TOKEN     TOOK  OF", "6602d425  12 ms  a"]
    assert same_shape(table, ["TOKEN        TOOK   OF", "ffffffff00  1.2 s  a"]) == {
        "6602d425": "ffffffff00",
        "12 ms": "1.2 s",
    }
    assert same_shape(table, ["TOKEN     TOOK  OF", "6602d425  12 ms  b"]) is None
    assert same_shape(table, table[:1]) is None
    assert same_shape(table, [*table, "more"]) is None
    assert same_shape([*table, "..."], [*table, "more"]) is not None
    assert same_shape(["epoch 4 ... kept"], ["epoch 12 is savepoint golden now, and is kept"]) == {"4": "12"}
