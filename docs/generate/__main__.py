"""``make docs``: generates the reference pages, the OpenAPI document and the diagrams in `docs/strategies/`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

from docs.generate import checks, command, http_api, openapi, python_api, settings
from simulations.components.strategies.pictures import pictures

if TYPE_CHECKING:
    from collections.abc import Callable

FOLDER: Final = Path(__file__).resolve().parents[1] / "reference"
PAGES: Final[dict[str, Callable[[], str]]] = {
    "command.md": command.page,
    "http-api.md": http_api.page,
    "python.md": python_api.page,
    "settings.md": settings.page,
    "checks.md": checks.page,
}
"""File name -> the function that renders the page."""
OPENAPI: Final = FOLDER.parents[1] / "coordinator" / "runtime" / "api" / "openapi.json"


def main() -> None:
    """Write all pages and pictures."""
    FOLDER.mkdir(exist_ok=True)
    OPENAPI.write_text(openapi.text(), encoding="utf-8")
    for name, page in PAGES.items():
        (FOLDER / name).write_text(page(), encoding="utf-8")
    for name, picture in pictures():
        (FOLDER.parent / "strategies" / f"{name}.svg").write_text(picture, encoding="utf-8")


if __name__ == "__main__":
    main()
