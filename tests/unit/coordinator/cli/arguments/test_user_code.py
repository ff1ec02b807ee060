"""What an option names as module:attribute."""

import sys

import pytest

from coordinator.cli.arguments.user_code import load
from coordinator.cli.exits import Exit, Failure

FILES = {
    "my-shop.py": "agents = [1]",
    "a_shop.py": "class Of:\n    rules = [2]\ndef later():\n    import a_price\n    return a_price.CENTS",
    "a_price.py": "CENTS = 7",
    "a_script.py": "raise SystemExit(0)",
}


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [entry for entry in sys.path if entry])
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    yield
    for name in FILES:
        sys.modules.pop(name.removesuffix(".py"), None)


def test_each_spelling_is_understood_and_a_function_may_import_later(tmp_path):
    assert load("--app", "my-shop", "agents") == load("--app", "my-shop:", "agents") == [1]
    assert load("--app", "a_shop:Of.rules", "rules") == [2]
    assert load("--redact", "a_shop.later")() == 7
    assert sys.path.index(str(tmp_path)) == len(sys.path) - 1


@pytest.mark.parametrize(
    ("place", "said"),
    [("a_shop.py", "No module named"), ("a_shop", "no attribute 'rules'"), ("a_script", "SystemExit"), ("", "Empty")],
)
def test_what_cannot_be_loaded_is_reported_with_its_option(place, said):
    with pytest.raises(Failure, match=f"--app {place} cannot be loaded: .*{said}") as caught:
        load("--app", place, "rules")
    assert caught.value.exit == Exit.USAGE
    assert "such as shop:rules" in caught.value.hint
