"""Runs the files in ``scenarios``. `scenario` describes their commands."""

from pathlib import Path

import pytest

from tests.unit.participant.agents.replay.scenario import play


def scenarios():
    for path in sorted(Path(__file__).with_name("scenarios").glob("*.txt")):
        for text in path.read_text().split("\n== ")[1:]:
            title, _, body = text.partition("\n")
            yield pytest.param(body, id=f"{path.stem}: {title}")


@pytest.mark.parametrize("text", list(scenarios()))
def test_the_machine_returns_the_effects_of_the_scenario(text):
    came, expected = play(text)
    assert came == expected
