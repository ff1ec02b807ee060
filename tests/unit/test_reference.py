"""The generated pages of `docs/reference/` say what the code says."""

import pytest

import cleancut
from docs.generate.__main__ import FOLDER, PAGES
from docs.generate.text import MADE


@pytest.mark.parametrize("name", PAGES)
def test_a_page_is_as_the_code_has_it(name: str) -> None:
    assert (FOLDER / name).read_text(encoding="utf-8") == PAGES[name](), "the code has changed: run `make docs`"


def test_no_other_page_claims_to_come_from_the_code() -> None:
    assert {path.name for path in FOLDER.iterdir() if MADE in path.read_text(encoding="utf-8")} == set(PAGES)


def test_the_python_api_has_an_entry_for_every_public_name() -> None:
    page = (FOLDER / "python.md").read_text(encoding="utf-8")
    modules = (cleancut, cleancut.sinks, cleancut.testing, cleancut.stores, cleancut.adapters)
    names = {name for module in modules for name in module.__all__}
    others = page.partition("\n## Other names")[2]
    assert {name for name in names if f"\n### `{name}`\n" not in page and f"\n| `{name}` |" not in others} == set()
    assert "#### `Context.step`\n\n```py\ndef step(\n" in page
