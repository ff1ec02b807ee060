import pytest

from tests.stream_shop import PAID


@pytest.fixture(autouse=True)
def _empty_bank():
    PAID.clear()
