import pytest

from protocol.prefixes import common_prefix


@pytest.mark.parametrize(
    ("texts", "prefix"),
    [
        ([], ""),
        (["cart/ann"], "cart/ann"),
        (["cart/anna", "cart/ann"], "cart/ann"),
        (["cart/ann", "cart/bob", "cart/anna"], "cart/"),
        (["cart/ann", "shop/ann"], ""),
        (["cart/ann", ""], ""),
    ],
)
def test_common_prefix(texts, prefix):
    assert common_prefix(texts) == prefix
