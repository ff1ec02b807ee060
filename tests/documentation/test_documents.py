"""What documents and comments point to is there: files, headings, invariants, scenarios."""

import ast
import io
import re
import subprocess
import tokenize
from collections.abc import Callable
from functools import cache, partial
from importlib import import_module
from pathlib import Path

import pytest

from simulations.faults.injection import KINDS
from simulations.faults.scenarios.catalog import SCENARIOS
from simulations.mutants.catalog import MUTANTS
from simulations.options import RECOVERING_WORKLOADS, TOPOLOGIES

ROOT = Path(__file__).parents[2]
FENCE = re.compile(r"^(```|~~~).*?^\1", re.MULTILINE | re.DOTALL)
CODE = re.compile(r"`[^`\n]+`")
LINK = re.compile(r"\]\(([^)\s]+)\)")
DOCUMENT = re.compile(r"(?<![\w./-])[\w./-]*\w\.md\b")
IDENTIFIER = re.compile(r"\b([PRILTDA]\d{1,2})\b")


def tracked(ending: str) -> list[str]:
    """Files of the repository, those that are not committed yet included."""
    listed = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard", f"*{ending}"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    return sorted(name for name in listed.stdout.splitlines() if (ROOT / name).is_file())


DOCUMENTS = tracked(".md")


def prose(name: str) -> str:
    """Comments and docstrings of a module."""
    source = (ROOT / name).read_text(encoding="utf-8")
    comments = (
        token.string
        for token in tokenize.generate_tokens(io.StringIO(source).readline)
        if token.type == tokenize.COMMENT
    )
    texts = (
        node.value.value
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str)
    )
    return "\n".join([*comments, *texts])


def unknown(name: str, pattern: re.Pattern[str], is_known: Callable[[str], bool]) -> list[str]:
    """What a module's comments and docstrings name and nothing explains. Few modules have to be taken apart for it."""
    source = (ROOT / name).read_text(encoding="utf-8")
    strange = {match for match in pattern.findall(source) if not is_known(match)}
    return (
        [f"{name}: {identifier}" for identifier in sorted(strange & set(pattern.findall(prose(name))))]
        if strange
        else []
    )


@cache
def anchors(document: Path) -> frozenset[str]:
    """Where a link into a document may lead, as GitHub names headings."""
    found: dict[str, int] = {}
    for heading in re.findall(
        r"^#{1,6} +(.+?) *#*$", FENCE.sub("", document.read_text(encoding="utf-8")), re.MULTILINE
    ):
        text = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", heading)
        slug = re.sub(r"[^\w\- ]", "", text.lower()).replace(" ", "-")
        count = found.get(slug, 0)
        found[slug] = count + 1
        if count:
            found[f"{slug}-{count}"] = 1
    return frozenset(found)


def rows(document: str) -> set[str]:
    """Ids that begin a table's row."""
    return set(re.findall(r"^\| ([A-Z]\d+) ", (ROOT / document).read_text(encoding="utf-8"), re.MULTILINE))


@pytest.mark.parametrize("name", DOCUMENTS)
def test_every_link_of_a_document_leads_somewhere(name: str) -> None:
    path = ROOT / name
    broken = []
    for link in LINK.findall(CODE.sub("", FENCE.sub("", path.read_text(encoding="utf-8")))):
        if re.match(r"[a-z]+:", link):
            continue
        file, _, anchor = link.partition("#")
        target = (path.parent / file).resolve() if file else path
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(link)
    assert broken == []


@pytest.mark.parametrize("name", DOCUMENTS)
def test_every_file_that_a_document_names_is_there(name: str) -> None:
    """A path is one of ours if its first folder is."""
    folders = (ROOT, (ROOT / name).parent)
    paths = re.findall(r"`([\w.-]+/[\w./-]+\.(?:py|md|pml|toml))`", (ROOT / name).read_text(encoding="utf-8"))
    ours = [path for path in paths if any((folder / path.partition("/")[0]).is_dir() for folder in folders)]
    assert [our for our in ours if not any((folder / our).is_file() for folder in folders)] == []


PAST = re.compile(
    r"\b(?:3916196|5c0d8c0)\b|\bcommit `?[0-9a-f]{7,40}\b|\b(?:version|release|Cleancut) `?0\.1\b"
    r"|\b(?:older|earlier|previous|former|first) (?:release|build)s?\b"
    r"|\b(?:an|of|with|by|from) (?:older|earlier|previous|former) versions?\b(?! of (?:your|the) (?:code|state))",
    re.IGNORECASE,
)
"""Names of releases, and the ways of saying "it was different once"."""


def test_only_the_changelog_and_the_upgrade_page_name_earlier_versions() -> None:
    """Pages say what holds now. What somebody who upgrades must know is in one place."""
    pages = [name for name in (*DOCUMENTS, "llms.txt") if not name.startswith(("CHANGELOG", "docs/upgrading"))]
    assert [f"{name}: {match}" for name in pages for match in PAST.findall((ROOT / name).read_text("utf-8"))] == []
    assert PAST.search((ROOT / "CHANGELOG.md").read_text(encoding="utf-8"))


def test_the_manual_imports_the_product_by_its_name() -> None:
    inner = re.compile(r"^(?:from|import) (?:participant|protocol|coordinator|simulations)\b.*", re.MULTILINE)
    pages = [name for name in DOCUMENTS if re.fullmatch(r"README\.md|docs/(reference/)?[\w-]+\.md", name)]
    assert [f"{name}: {match}" for name in pages for match in inner.findall((ROOT / name).read_text("utf-8"))] == []


def is_reached(name: str, document: str) -> bool:
    """A comment names a document from the root, or from its own folder."""
    return any((folder / document).is_file() for folder in (ROOT, (ROOT / name).parent))


def test_every_document_that_a_comment_names_is_there() -> None:
    assert [problem for name in tracked(".py") for problem in unknown(name, DOCUMENT, partial(is_reached, name))] == []


def test_every_invariant_and_scenario_that_a_comment_names_is_explained() -> None:
    """``(I22)`` beside a line of code means the row I22 of docs/design/invariants.md."""
    known = rows("docs/design/invariants.md") | rows("tests/SCENARIOS.md")
    assert [problem for name in tracked(".py") for problem in unknown(name, IDENTIFIER, known.__contains__)] == []


def test_every_invariant_that_a_simulated_run_can_break_is_explained() -> None:
    known = rows("docs/design/invariants.md")
    named = {
        identifier
        for name in tracked(".py")
        if name.startswith("simulations/")
        for identifier in re.findall(r"Violation\(\s*\"([A-Z]\d+)\"", (ROOT / name).read_text(encoding="utf-8"))
    }
    assert len(named) > 30
    assert named - known == set()


def test_the_versions_of_formats_are_those_of_the_code() -> None:
    """The page has each constant that numbers a format, with its value."""
    page = (ROOT / "docs/design/formats.md").read_text(encoding="utf-8")
    shown = {
        name: version for version, name in re.findall(r"^\| [^|]+ \| `?(\w+)`? \| `([\w.]+)` \|$", page, re.MULTILINE)
    }
    for name, version in shown.items():
        module, _, constant = name.rpartition(".")
        value = getattr(import_module(module), constant)
        assert version == (value.decode() if isinstance(value, bytes) else str(value)), name
    numbered = {
        f"{name.removesuffix('.py').replace('/', '.')}.{constant}"
        for name in tracked(".py")
        if not name.startswith("tests/")
        for constant in re.findall(
            r"^(\w*(?:VERSION|FORMAT))(?:: Final)? = \d+$", (ROOT / name).read_text(encoding="utf-8"), re.MULTILINE
        )
    }
    assert len(numbered) > 10
    assert numbered - set(shown) == set()


def test_simulator_page_lists_every_run_option() -> None:
    page = (ROOT / "docs/design/simulator.md").read_text(encoding="utf-8")
    page += (ROOT / "simulations/mutants/README.md").read_text(encoding="utf-8")
    given = {*KINDS, *MUTANTS, *SCENARIOS, *RECOVERING_WORKLOADS, *TOPOLOGIES}
    assert given - set(re.findall(r"`([^`\n]+)`", page)) == set()
