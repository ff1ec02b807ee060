"""What buckets and their users really do: empty variables, profiles, renewed keys, foreign names, archives, earlier
versions.
"""

import json
import os
import re
from datetime import timedelta
from urllib.parse import urlsplit

import obstore
import pytest
from obstore.store import S3Store

from protocol.errors import ConfigError, StoreError
from protocol.storage import clusters_in, connect, open_store
from protocol.storage.credentials import find_credentials
from tests.stores.shelves import CLUSTER, add_epochs, contents, shelves
from tests.support.servers.s3_server import ADMIN_ID, KEY_ID, SECRET, ask

pytestmark = pytest.mark.timeout(180)


@pytest.fixture
def heard(proxy, monkeypatch):
    """The headers of each request. A client that looked for a machine's role would come here, too, and nowhere else."""
    for name in ("AWS_METADATA_ENDPOINT", "AZURE_MSI_ENDPOINT", "AZURE_STORAGE_ENDPOINT"):
        monkeypatch.setenv(name, f"http://127.0.0.1:{proxy.server_port}")
    found = []
    real = proxy.ask

    def listen(method, path, body, headers):
        found.append({name.lower(): value for name, value in headers.items()} | {"path": path})
        return real(method, path, body, headers)

    proxy.ask = listen
    return found


def test_empty_variables_count_as_not_set_and_stay_for_the_program(url, heard, monkeypatch):
    for name in ("AWS_SESSION_TOKEN", "AWS_REGION", "AWS_ROLE_ARN", "AZURE_STORAGE_ACCOUNT_KEY"):
        monkeypatch.setenv(name, "")
    connect(url, "shop", writable=True).put("a", b"x")
    assert "x-amz-security-token" not in heard[-1]
    assert "/us-east-1/" in heard[-1]["authorization"]
    assert os.environ["AWS_REGION"] == ""
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "dummy")
    monkeypatch.setenv("AZURE_STORAGE_SAS_TOKEN", "sv=2019-12-12&sig=dummy")
    with pytest.raises(StoreError):  # the server speaks only S3
        connect("az://epochs/p", "shop", writable=True).get("a", size_max=1)
    assert "sig=dummy" in heard[-1]["path"]
    assert "authorization" not in heard[-1]


def test_a_profile_gives_its_keys_and_its_region(url, heard, tmp_path, monkeypatch):
    (tmp_path / ".aws").mkdir()
    (tmp_path / ".aws/credentials").write_text(f"[shop]\naws_access_key_id={KEY_ID}\naws_secret_access_key={SECRET}")
    (tmp_path / ".aws/config").write_text("[default]\nregion = ap-south-1\n[profile shop]\nregion = eu-west-1\n")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("AWS_PROFILE", "shop")
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "")
    connect(url, "shop", writable=True).put("a", b"x")
    assert "/eu-west-1/" in heard[-1]["authorization"]
    monkeypatch.setenv("AWS_DEFAULT_REGION", "eu-north-1")
    connect(url, "shop", writable=True).put("b", b"x")
    assert "/eu-north-1/" in heard[-1]["authorization"]


def test_credentials_that_are_not_read_are_reported_with_the_remedy(tmp_path):
    config = tmp_path / "config"
    google = tmp_path / "google.json"
    config.write_text(
        "[profile sso]\nsso_session = work\n[profile role]\nrole_arn = r\n"
        "[default]\naws_access_key_id = a\naws_secret_access_key = b\nendpoint_url = http://127.0.0.1:1\ns3 =\n "
        " x = y\n"
    )
    env = {"AWS_CONFIG_FILE": str(config)}
    assert find_credentials("s3", env) == {
        "access_key_id": "a",
        "secret_access_key": "b",
        "endpoint": "http://127.0.0.1:1",
    }
    for profile, said in (("sso", "sso_session"), ("role", "role_arn")):
        with pytest.raises(ConfigError, match=f"signs in with {said}.*export-credentials"):
            find_credentials("s3", env | {"AWS_PROFILE": profile})
    google.write_text(json.dumps({"type": "external_account"}))
    with pytest.raises(ConfigError, match=r"'external_account'.*a service account's key"):
        find_credentials("gs", {"GOOGLE_APPLICATION_CREDENTIALS": str(google)})


def test_a_secret_that_was_renewed_in_time_costs_no_request(url, proxy, tmp_path, monkeypatch):
    file = tmp_path / "secret"
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY_FILE", str(file))
    for request in (lambda store: store.put("a", b"x"), lambda store: store.size("a"), lambda store: store.delete("a")):
        file.write_text("expired")
        store = connect(url, "shop", writable=True)
        file.write_text(SECRET)
        request(store)
    assert proxy.requests == {"PUT": 2, "HEAD": 2, "DELETE": 2}


def test_an_archived_object_is_not_reported_as_a_credentials_error(url, proxy):
    proxy.ask = lambda *_: (403, [], b"<Error><Code>InvalidObjectState</Code></Error>")
    with pytest.raises(StoreError, match="403 InvalidObjectState; the object is archived"):
        connect(url, "shop", writable=False).get("a", size_max=1)
    assert proxy.requests == {"GET": 1}


@pytest.mark.parametrize("name", ["/note", "a/./b", "a/../b", "bell&#x7;"])
def test_an_object_with_a_name_that_obstore_cannot_read_is_skipped(url, proxy, name):
    """SeaweedFS normalizes such names, so the proxy adds one to each page.

    The server still checks signatures, and makes the pages.
    """
    store = open_store(url, "shop")
    store.put("epochs/1", b"one")
    store.put("packs/ab/c", b"")
    real = proxy.ask

    def with_a_stranger(method, path, body, headers):
        status, _, page = real(method, path, body, headers)
        prefix = re.search(rb"<Prefix>([^<]*)<", page)[1].decode()
        modified = "<LastModified>2026-01-01T00:00:00Z</LastModified>"
        row = f"<Contents><Key>{prefix}{name}</Key><Size>1</Size>{modified}</Contents>"
        return status, [], page.replace(b"</ListBucketResult>", f"{row}</ListBucketResult>".encode())

    proxy.ask = lambda method, path, *rest: (with_a_stranger if "list-type" in path else real)(method, path, *rest)
    proxy.next("GET", None, 503, None, "cut body")
    assert dict(store.list_sizes("epochs/")) == {"epochs/1": 3}
    assert list(store.list("")) == ["epochs/1", "format.json", "packs/ab/c"]
    assert clusters_in(url) == ["shop"]
    assert "shop" not in clusters_in("s3://epochs")


def test_the_fallback_listing_reads_all_pages(url, proxy):
    def pages(method, path, body, headers):
        key, more = ("b", "") if "continuation-token=a%2B%26" in path else ("a", "a+&amp;")
        row = (
            "<Contents><Key>{}/shop/{}</Key><Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
        )
        rows = "".join(row.format(url.split("/", 3)[3], secret) for secret in (key, "/stranger"))
        more = more and f"<NextContinuationToken>{more}</NextContinuationToken>"
        return 200, [], f"<ListBucketResult>{rows}{more}</ListBucketResult>".encode()

    proxy.ask = pages
    assert list(connect(url, "shop", writable=False).list("")) == ["a", "b"]


async def test_an_epoch_costs_one_put_and_two_for_each_participant_that_has_changed(url, proxy):
    async with shelves(open_store(url, CLUSTER)) as cluster:
        await add_epochs(cluster, [1])
        before = proxy.requests["PUT"]
        await add_epochs(cluster, [2, 3])
        assert proxy.requests["PUT"] - before == 2 * (1 + 2)
        await cluster.epoch()
        assert proxy.requests["PUT"] - before == 2 * (1 + 2) + 1


def as_admin(port, method, bucket, query="", key="", body=b""):
    """A request that obstore has no function for. It signs the query that the endpoint has."""
    endpoint = f"http://127.0.0.1:{port}/{bucket}{f'/{key}' if key else ''}?{query}&unused="
    keys = {"access_key_id": ADMIN_ID, "secret_access_key": SECRET}
    store = S3Store(bucket, endpoint=endpoint, virtual_hosted_style_request=True, **keys)
    signed = urlsplit(obstore.sign(store, method, "", timedelta(minutes=1)))
    status, _, answer = ask(port, method, f"{signed.path}?{signed.query}", body, {"Host": signed.netloc})
    assert status < 300, answer
    return answer


def test_encrypting_says_that_a_bucket_with_versions_keeps_the_plain_state(cli, proxy, s3_port, filled):
    as_admin(s3_port, "PUT", "versioned")
    enabled = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
    as_admin(s3_port, "PUT", "versioned", "versioning=", body=enabled)
    assert cli("store", "copy", filled.url, "s3://versioned").code == 0
    ended = cli("keys", "encrypt", "--store", "s3://versioned")
    assert ended.code == 0
    assert "remove its earlier versions" in ended.err
    key, plain = next((key, data) for key, data in contents(filled).items() if key.startswith("packs/"))
    versions = re.findall(
        rb"<VersionId>(.*?)<", as_admin(s3_port, "GET", "versioned", f"versions=&prefix={CLUSTER}/{key}")
    )
    kept = [
        as_admin(s3_port, "GET", "versioned", f"versionId={version.decode()}", f"{CLUSTER}/{key}")
        for version in versions
    ]
    assert [data == plain for data in kept] == [False, True]
    assert "versions" not in cli("keys", "encrypt", "--store", filled.url).err
