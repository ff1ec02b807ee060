"""`cleancut keys` and `cleancut audit` on the folder of a program."""

from pathlib import Path

from tests.support.waiting import block_until


def test_token_creation_renewal_and_revocation_survive_a_restart(start, cleancut):
    def states():
        return {key["name"]: key["state"] for key in cleancut("keys list")["keys"]}

    assert start("shop").end() == ""
    cleancut("keys token operator --name ann --out ann")
    cleancut("keys token viewer --name lost --out lost")
    assert states() == {}
    assert Path("ann").stat().st_mode & 0o777 == 0o600
    for wrong in ("client", "viewer --for 1d", "viewer --name x --kind chat", "client --name X --out x"):
        cleancut(f"keys token {wrong}", code=2)
    assert not Path("x").exists()

    program = start("shop")
    program.order()
    cleancut("keys token client --name web --kind chat --for 1d --out web --token-file ann")
    cleancut("keys token client --name other --out web", code=6)
    block_until(lambda: states() == {"ann": "good", "web": "good"})
    assert cleancut("status --token-file web", code=6)["error"]["code"] == "wrong-role"
    cleancut("keys revoke lost", code=3)
    cleancut("keys revoke lost --unlisted")
    cleancut("keys renew lost", code=6)
    cleancut("keys renew ann --revoke-old --out new --token-file ann")
    assert "Traceback" not in program.end()

    cleancut("status --token-file new")
    for revoked in ("ann", "lost"):
        assert f"{revoked} was revoked" in cleancut(f"status --token-file {revoked}", code=6)["error"]["message"]
    assert [entry["what"].split()[1] for entry in cleancut("audit --who ann --since 1h")["entries"]] == [
        "/v1/keys/ann/renew",
        "/v1/keys",
    ]
    assert [entry["name"] for entry in cleancut("audit --kind refusal")["entries"]] == ["web"]
