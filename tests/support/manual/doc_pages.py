"""The pages of the documentation for tests: blocks of code, and commands with the output that the page shows.

`tests/README.md` says how a page is written so that it can be tested.
"""

import re
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
FOLDERS = ("docs", "coordinator", "examples", "participant", "protocol", "simulations", "tests")
BLOCK = re.compile(
    r"^(?:<!-- test: (?P<marker>\w+) -->\n+)?```(?P<language>\w+)\n(?P<text>.*?)^```$", re.MULTILINE | re.DOTALL
)
GUIDE = re.compile(r"^\d+\. \[.+?\]\((.+?)\)", re.MULTILINE)
"""A guide's line in the contents."""
SHAPES = {
    "time": r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d(?:\.\d+)?Z?",
    "hex": r"\b[0-9a-f]{8,64}\b",
    "span": r"\b\d[\d.]* (?:ms|s|min|h|d)\b(?: \d\d (?:s|min|h)\b)?",
    "size": r"\b\d[\d.]* (?:B|kB|MB|GB|TB)\b",
    "number": r"\d+(?:\.\d+)*",
}
"""Values that differ in each run, the most specific pattern first. An output is compared by their shape."""
VALUE = re.compile("|".join(f"(?P<{name}>{pattern})" for name, pattern in SHAPES.items()))
ANYTHING = "..."


@dataclass(frozen=True)
class Block:
    """One fenced block."""

    language: str
    marker: str
    """Options from the comment before the block: ``<!-- test: options -->``."""
    text: str
    line: int
    """Number of its first line of text, from 1."""

    @property
    def file(self) -> str:
        """The name under which a reader saves it, from a first line such as ``# cart.py``; else empty."""
        named = re.match(r"# (\w+\.py)\n", self.text)
        return named[1] if named else ""


@dataclass
class Command:
    """One ``$`` line, and what the page shows below it."""

    text: str
    line: int
    shown: list[str] = field(default_factory=list)

    @property
    def fails(self) -> bool:
        """The page shows an error."""
        return any(line.startswith("cleancut: ") for line in self.shown)


def pages() -> list[Path]:
    """Every page whose blocks are tested."""
    found = [path for path in ROOT.glob("*.md") if path.name != "CHANGELOG.md"]
    for folder in FOLDERS:
        found += (page for page in (ROOT / folder).rglob("*.md") if "node_modules" not in page.parts)
    return sorted(found)


def service_guides() -> list[Path]:
    """The guides that build one service, in the order of the contents. Each continues in the folder of the last."""
    contents = (ROOT / "docs/README.md").read_text(encoding="utf-8")
    section = contents.partition("### A whole service")[2].partition("\n#")[0]
    return [ROOT / "docs" / name for name in GUIDE.findall(section)]


def blocks(page: Path, *languages: str) -> list[Block]:
    """Return the page's blocks in these languages, or all blocks if no language is given."""
    text = page.read_text(encoding="utf-8")
    return [
        Block(match["language"], match["marker"] or "", match["text"], text.count("\n", 0, match.start("text")) + 1)
        for match in BLOCK.finditer(text)
        if not languages or match["language"] in languages
    ]


def program(page: Path) -> str:
    """The Python of a page that its commands do not run, as one file; its line numbers are those of the page."""
    lines: list[str] = []
    for block in blocks(page, "python"):
        if block.file:
            continue
        if block.marker == "example":
            assert any(path.read_text().endswith(block.text) for path in (ROOT / "examples").rglob("*.py")), page
            continue
        lines += [""] * (block.line - 1 - len(lines))
        lines += block.text.splitlines()
    return "\n".join(lines) + "\n" if lines else ""


def apply_diff(block: Block, folder: Path) -> None:
    """Make the edit of a ``diff`` block, whose first line names the file: ``--- rentals.py``."""
    header, *lines = block.text.splitlines(keepends=True)
    file = folder / header.removeprefix("--- ").strip()
    before = "".join(line[1:] for line in lines if not line.startswith("+"))
    after = "".join(line[1:] for line in lines if not line.startswith("-"))
    text = file.read_text(encoding="utf-8")
    assert text.count(before) == 1, f"line {block.line}: the old lines must occur once in {file.name}"
    file.write_text(text.replace(before, after), encoding="utf-8")


def commands(block: Block) -> list[Command]:
    """The commands of a console block; a backslash at the end of a line continues on the next one."""
    parsed: list[Command] = []
    is_continuation = False
    for number, line in enumerate(block.text.splitlines(), block.line):
        if is_continuation:
            parsed[-1].text += f"\n{line}"
        elif line.startswith("$ "):
            parsed.append(Command(line.removeprefix("$ "), number))
        else:
            assert parsed, f"line {number}: a console block begins with a command: `$ ...`"
            parsed[-1].shown.append(line)
        is_continuation = line.endswith("\\") and (is_continuation or line.startswith("$ "))
    return parsed


def same_shape(shown: list[str], actual: list[str]) -> dict[str, str] | None:
    """Whether an output has the shape that the page shows, line by line.

    ``...`` within a line matches any text. On a line of its own, it matches any number of lines.

    Returns:
        For each value that the page shows, the value in the output. None: the output has another shape.
    """
    pattern = ""
    values = []
    for line in shown:
        if line.strip() == ANYTHING:
            pattern += r"(?:.*\n)*?"
            continue
        end = 0
        for match in VALUE.finditer(line):
            pattern += _literal(line[end : match.start()]) + f"({SHAPES[str(match.lastgroup)]})"
            values.append(match[0])
            end = match.end()
        pattern += _literal(line[end:]) + r"[ ]*\n"
    output_match = re.fullmatch(pattern, "".join(f"{line}\n" for line in actual))
    return None if output_match is None else dict(zip(values, output_match.groups(), strict=True))


def _literal(text: str) -> str:
    """Return a pattern for this text that accepts any column widths, and any text in place of ``...``."""
    parts = [re.sub(r"(?:\\ )+", "[ ]+", re.escape(part)) for part in text.split(ANYTHING)]
    return ".*?".join(parts)
