"""The table in `participant.agents.persistence.compatibility`, row by row."""

import pytest

from participant.agents.persistence.compatibility import MANY, LoadResult, incompatible_kinds


def some(count, kind, version, outcome):
    return [LoadResult(f"{kind}/{outcome}-{version}-{number}", version, outcome) for number in range(count)]


@pytest.mark.parametrize("failure", ["raises", "refused"])
@pytest.mark.parametrize(
    ("failing", "others", "unfit"),
    [
        (1, [], True),
        (32, some(32, "clerk", 1, "loads"), True),
        (32, some(32, "account", 2, "loads"), True),
        (2, some(MANY, "clerk", 1, "loads"), True),
        (1, some(MANY - 1, "clerk", 1, "loads"), True),
        (1, some(MANY, "clerk", 1, "untried"), True),
        (31, some(1, "account", 1, "loads"), False),
        (2, some(2 * MANY, "account", 2, "loads"), False),
        (1, some(MANY, "clerk", 1, "loads"), False),
        (0, some(3, "account", 1, "untried"), False),
    ],
)
def test_incompatible_kinds_are_detected_from_load_failures(failure, failing, others, unfit):
    bad = some(failing, "account", 1, failure)
    assert incompatible_kinds([*bad, *others]) == ({"account": bad[0]} if unfit else {})
