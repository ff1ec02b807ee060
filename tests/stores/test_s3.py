"""The bucket store on a real S3 server, behind a proxy that fails."""

import shutil
import ssl
import tempfile
import traceback

import msgspec
import pytest

from coordinator.certificates import make_certificates
from participant import Participant
from protocol.errors import ConfigError, ObjectConflict, ObjectMissing, StoreError
from protocol.limits import BUCKET_TRIES_MAX
from protocol.storage import clusters_in, connect, open_store
from protocol.storage.bucket import BucketStore
from protocol.storage.bucket_client import BucketClient
from protocol.storage.conformance import CHECKS
from tests.e2e.real_cluster import RealCluster, real_cluster
from tests.stores.shelves import CLUSTER, Book, Shelf, contents, damage
from tests.support.servers.s3_server import FAULTS, SECRET, faulty_proxy, variables

pytestmark = pytest.mark.timeout(180)


@pytest.fixture
def store(url):
    return connect(url, "shop", writable=True)


@pytest.mark.parametrize("promise", CHECKS)
def test_the_s3_store_meets_its_contract(url, s3_port, monkeypatch, promise):
    monkeypatch.setenv("AWS_ENDPOINT_URL", variables(s3_port)["AWS_ENDPOINT_URL"])
    CHECKS[promise](connect(url, "shop", writable=True))


@pytest.mark.parametrize("fault", FAULTS)
def test_an_ambiguous_write_is_settled_by_reading_back(store, proxy, fault):
    proxy.next("PUT", fault)
    store.put("epochs/1", b"ours")
    assert store.get("epochs/1", size_max=4) == b"ours"
    proxy.next("PUT", fault)
    with pytest.raises(ObjectConflict):
        store.put("epochs/1", b"late")
    assert store.get("epochs/1", size_max=4) == b"ours"
    assert proxy.faults[fault] == 2


@pytest.mark.parametrize("fault", ["cut request", "cut body", 429, 503])
def test_reads_survive_a_fault_and_are_never_short(store, proxy, fault):
    data = bytes(range(256)) * 100
    store.put("a/b", data)
    for read, expected in (
        (lambda: store.get("a/b", size_max=len(data)), data),
        (lambda: store.get_range("a/b", 5, 9000), data[5:9005]),
        (lambda: list(store.list("")), ["a/b"]),
        (lambda: store.put("a/b", data).value, "already-there"),
    ):
        proxy.next("GET", fault)
        assert read() == expected
    assert proxy.faults[fault] == 4


def test_a_write_that_arrives_after_its_time_limit_changes_nothing(url, store, proxy):
    proxy.choose = lambda method, path: "hold" if method == "PUT" else None
    with pytest.raises(StoreError, match="TimedOut") as caught:
        BucketStore(BucketClient(url, silence_seconds=0.2), "shop").put("epochs/1", b"late")
    assert not caught.value.definite
    proxy.next("PUT")
    store.put("epochs/1", b"ours")
    proxy.release.set()
    assert proxy.arrived.wait(30)
    assert store.get("epochs/1", size_max=4) == b"ours"


def test_an_outage_is_named_after_a_bounded_number_of_tries_and_heals(store, proxy):
    proxy.choose = lambda method, path: 503
    with pytest.raises(StoreError, match=r"127\.0\.0\.1:\d+ answered 503 SlowDown"):
        store.put("a", b"x")
    assert proxy.requests["PUT"] == BUCKET_TRIES_MAX
    proxy.next("PUT")
    store.put("a", b"x")


def test_a_delete_that_may_still_arrive_is_not_reported_as_done(store, proxy):
    proxy.next("DELETE", 503, "cut request")
    with pytest.raises(StoreError) as caught:
        store.delete("a")
    assert caught.value.definite is False
    assert proxy.requests["DELETE"] == 2


@pytest.mark.parametrize("gone", ["bucket", "route"])
def test_an_unrelated_404_is_not_treated_as_a_missing_object(store, proxy, gone):
    if gone == "bucket":
        store = connect("s3://no-such-bucket", "shop", writable=False)
    else:
        proxy.choose = lambda method, path: 404
    for call in (
        lambda: store.get("a", size_max=1),
        lambda: store.size("a"),
        lambda: store.delete("a"),
        lambda: store.list(""),
    ):
        with pytest.raises(StoreError, match="that the bucket exists") as caught:
            call()
        assert not isinstance(caught.value, ObjectMissing)


def test_a_server_that_ignores_conditions_is_refused_at_the_start(url, proxy):
    proxy.choose = lambda method, path: "yes" if method == "PUT" else None
    with pytest.raises(ConfigError, match="conditional writes"):
        open_store(url, "shop")


def test_a_new_secret_in_its_file_is_taken_without_a_restart(url, tmp_path, monkeypatch):
    file = tmp_path / "secret"
    file.write_text("expired\n")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY_FILE", str(file))
    store = connect(url, "shop", writable=True)
    with pytest.raises(StoreError, match="403 SignatureDoesNotMatch; check the credentials"):
        store.put("a", b"x")
    file.write_text(f"{SECRET}\n")
    store.put("a", b"x")


def test_a_token_that_the_server_quotes_is_in_no_error(url, proxy, monkeypatch):
    monkeypatch.setenv("AWS_SESSION_TOKEN", SECRET)
    proxy.next("PUT", 403)
    with pytest.raises(StoreError, match="403 AccessDenied") as caught:
        open_store(url, "shop")
    assert SECRET not in "".join(traceback.format_exception(caught.value))


def test_a_private_certificate_is_trusted_only_with_its_authority(url, s3_port, tmp_path, monkeypatch):
    make_certificates(tmp_path / "tls", {"s3": ("127.0.0.1",)})
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "tls/s3.pem", tmp_path / "tls/s3.key")
    with faulty_proxy(s3_port, tls) as proxy:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://127.0.0.1:{proxy.server_port}")
        with pytest.raises(StoreError, match="InvalidCertificate, UnknownIssuer"):
            connect(url, "shop", writable=True).delete("a")
        monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "tls/ca.pem"))
        open_store(url, "shop")


def test_clusters_in_one_bucket_are_found_and_kept_apart(url):
    shop = open_store(url, "shop")
    other = open_store(url + "/", "shop-2")
    other.put("a", b"x")
    connect(url, "no-cluster", writable=True).put("a", b"x")
    assert list(shop.list("")) == ["format.json"]
    assert clusters_in(url) == ["shop", "shop-2"]


def test_a_folder_is_copied_to_a_bucket_and_back_and_corruption_there_is_found(
    cli, url, proxy, filled, foreign, tmp_path
):
    proxy.next("PUT", None, None, *[action for fault in FAULTS for action in (fault, None)])
    assert cli("store", "copy", filled.url, url).code == 0
    assert cli("store", "copy", url, tmp_path / "back").code == 0
    assert contents(open_store(str(tmp_path / "back"), CLUSTER)) == contents(filled)
    here, there = (cli("store", "usage", "--store", store_url, "--json").document for store_url in (filled.url, url))
    assert here | {"store": url} == there
    assert cli("store", "check", "--store", url).code == 0
    key = damage(open_store(url, CLUSTER), "packs/", "flipped", foreign)
    ended = cli("store", "check", "--store", url)
    assert ended.code == 4
    assert key in ended.out
    proxy.choose = lambda method, path: 403 if "/packs/" in path else None
    assert cli("store", "check", "--store", url).code == 1, "what cannot be read is no rot"


async def test_a_program_migrates_to_a_bucket(cli, url, tmp_path):
    async with Participant(Shelf("a"), folder=tmp_path / "shop") as participant:
        await participant.call("shelf/a", Book(1))
    assert cli("keys", "init", tmp_path / "grown", "--from", tmp_path / "shop", "--store", url).code == 0
    assert cli("store", "check", "--dir", tmp_path / "grown", "--offline", "--json").document["whole"]


async def test_hosts_share_nothing_but_the_bucket(url, proxy, tmp_path, monkeypatch):
    """Each participant has a folder of its own. One is lost with its disk, and comes back from the bucket."""
    join = RealCluster.join

    async def join_on_a_new_disk(cluster, name):
        cluster.specs[name] = msgspec.structs.replace(cluster.specs[name], local=tempfile.mkdtemp(dir=tmp_path))
        await join(cluster, name)

    monkeypatch.setattr(RealCluster, "join", join_on_a_new_disk)
    async with real_cluster(tmp_path, participants=2, store=url, policy={"recovery": "auto"}) as cluster:
        proxy.at_random(0.15)
        last = (await cluster.commit_one())["epoch"]
        cluster.participants["bank-2"].kill()
        await cluster.participants["bank-2"].wait()
        shutil.rmtree(cluster.specs["bank-2"].local)
        await cluster.join("bank-2")
        await cluster.commit_one()
        assert (await cluster.call("GET", "/v1/incarnations?fresh=1"))["rollbacks"][0]["epoch"] == last
        proxy.at_random(0)
        await cluster.check_invariants()
    assert not list(tmp_path.rglob("packs"))
    assert not [path for path in tmp_path.rglob("*") if path.is_file() and SECRET.encode() in path.read_bytes()]
