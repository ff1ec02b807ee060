from protocol.keys import ClusterKeys, is_signed, sign


def test_a_signature_holds_for_one_cluster_one_purpose_and_one_statement():
    ours, theirs = (ClusterKeys.from_secret(bytes(range(first, first + 32))) for first in (0, 1))
    signature = sign(ours, "token", b"anna")

    assert is_signed(ours.public_key(), "token", b"anna", signature)
    assert not is_signed(theirs.public_key(), "token", b"anna", signature)
    assert not is_signed(ours.public_key(), "manifest", b"anna", signature)
    assert not is_signed(ours.public_key(), "token", b"anne", signature)
    assert not is_signed(ours.public_key(), "token", b"anna", signature[:-1])
