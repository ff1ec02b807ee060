"""Which signatures count in a cluster with separate keys."""

import base64

import pytest

from protocol.keys import ClusterKeys, sign
from protocol.separate_keys import former_digest, keys_in, secret_file

FORMER = ClusterKeys.from_secret(bytes(range(1, 33)))
OURS = keys_in(secret_file(bytes(range(32)), [former_digest(b"old")]))
OTHERS = keys_in(secret_file(bytes(range(2, 34)), []))


@pytest.mark.parametrize("keys", [OURS, keys_in(OURS.key_file("a", "token"))], ids=["coordinator", "participant"])
def test_document_needs_our_signature_unless_it_predates_separate_keys(keys):
    assert keys.verify_manifest(b"new", OURS.sign_manifest(b"new"))
    assert keys.verify_manifest(b"old", FORMER.sign_manifest(b"old"))
    of_a_token = "ed25519:" + base64.b64encode(sign(OURS, "token", b"new")).decode()
    others = (signer.sign_manifest(b"new") for signer in (OTHERS, FORMER))
    for wrong in (*others, OURS.sign_manifest(b"other"), of_a_token, "ed25519:", "ed25519:?", ""):
        assert not keys.verify_manifest(b"new", wrong)
