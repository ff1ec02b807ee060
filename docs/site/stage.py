"""Copies the manual, and everything that it links to, into `build/` as input for the site generator.

The manual links to source files and folders. Each of those becomes a page that is excluded from search, so the site
works without a code host. Only files that Git tracks are published: running an example leaves secrets in its folder.
"""

import json
import posixpath
import re
import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
IMAGE_SUFFIXES = (".png", ".svg")
UNSEARCHABLE = "---\nsearch:\n  exclude: true\n---\n\n"
# Code blocks and spans are matched too, so that link-like text inside them is left unchanged.
LINK_OR_CODE = re.compile(r"^```.*?^```|`[^`\n]+`|\]\((?![a-z]+:)(?P<target>[^)#\s]+)", re.MULTILINE | re.DOTALL)


def page_path(source: str) -> str:
    """Return the site's path for a file or folder of the repository."""
    if source.endswith((".md", *IMAGE_SUFFIXES)):
        return source
    # The generator ignores hidden files.
    return f"source/{source}.md".replace("/.", "/dot-")


def to_markdown(source: str, tracked: set[str]) -> str:
    """Return a document's text, a source file as a code block, or a folder's listing."""
    path = ROOT / source
    if source.endswith(".md"):
        return path.read_text(encoding="utf-8")
    if path.is_dir():
        names = sorted(child.name for child in path.iterdir() if f"{source}/{child.name}" in tracked)
        # Linking every entry would pull in the whole repository, so only examples can be browsed.
        browsable = source.startswith("examples/")
        body = "\n".join(
            f"- [`{name}`]({path.name}/{name})" if browsable or name == "README.md" else f"- `{name}`" for name in names
        )
    else:
        body = f"``````{path.suffix[1:]}\n{path.read_text(encoding='utf-8')}\n``````"
    return f"{UNSEARCHABLE}# `{source}`\n\n{body}\n"


def rewrite_links(source: str, text: str, tracked: set[str]) -> tuple[str, set[str]]:
    """Point relative links at the site's pages. Return the new text and the repository paths that it links to."""
    targets = set()

    def rewrite(match: re.Match[str]) -> str:
        if match["target"] is None:
            return match[0]
        target = posixpath.normpath(posixpath.join(posixpath.dirname(source), match["target"]))
        if target not in tracked:
            raise SystemExit(f"{source} links to {target}, which Git does not track. Fix the link or add the file.")
        targets.add(target)
        return "](" + posixpath.relpath(page_path(target), posixpath.dirname(page_path(source)) or ".")

    return LINK_OR_CODE.sub(rewrite, text), targets


def navigation() -> list[object]:
    """Derive the sidebar from the headings and links of the manual's table of contents."""
    sidebar: list[object] = [{"Overview": "README.md"}, {"Contents": "docs/README.md"}]
    contents = (ROOT / "docs/README.md").read_text(encoding="utf-8")
    for section in re.split(r"(?m)^#{2,3} ", contents)[1:]:
        links = re.findall(r"\]\(([^)#]+\.md)\)", section)
        pages = [posixpath.normpath(f"docs/{link}") for link in links]
        if len(pages) > 1:
            sidebar.append({section.splitlines()[0]: pages})
        else:
            sidebar.extend(pages)
    return sidebar


def main() -> None:
    """Write the pages and the generator's configuration."""
    files = subprocess.check_output(["git", "ls-files"], cwd=ROOT, text=True).splitlines()  # noqa: S607
    tracked = {*files, *(str(folder) for file in files for folder in Path(file).parents)}
    output = ROOT / "build/site-source"
    shutil.rmtree(output, ignore_errors=True)
    pending = {"README.md", *(file for file in files if file.startswith("docs/") and file.endswith(".md"))}
    staged = set()
    while pending:
        source = pending.pop()
        staged.add(source)
        page = output / page_path(source)
        page.parent.mkdir(parents=True, exist_ok=True)
        if source.endswith(IMAGE_SUFFIXES):
            shutil.copyfile(ROOT / source, page)
            continue
        text = to_markdown(source, tracked)
        if source.endswith(".md") or (ROOT / source).is_dir():
            text, targets = rewrite_links(source, text, tracked)
            pending |= targets - staged
        page.write_text(text, encoding="utf-8")
    settings = Path(__file__).with_name("zensical.yml").read_text(encoding="utf-8")
    (ROOT / "build/zensical.yml").write_text(f"{settings}nav: {json.dumps(navigation())}\n", encoding="utf-8")


if __name__ == "__main__":
    main()
