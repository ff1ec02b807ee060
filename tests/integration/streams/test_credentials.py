"""A source's errors do not show its secrets."""

import pytest

from cleancut.streams.credentials import Redactor


@pytest.mark.parametrize("secrets", ["sesame", ["sesame"]])
def test_only_the_whole_secret_is_masked(secrets):
    assert Redactor(secrets).describe(OSError("bad password sesame")) == "OSError: bad password ***"
