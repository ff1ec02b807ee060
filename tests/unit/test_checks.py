"""The table of checks, from which the manual's page is generated."""

from protocol import checks


def test_each_row_is_named_like_its_constant():
    constants = [name for name, check in vars(checks).items() if isinstance(check, checks.Check)]
    assert [check.name for check in checks.ALL] == [name.lower().replace("_", "-") for name in constants]
