"""`cleancut backup` and `recover --from` with a store on a real S3 server."""

from participant import Participant
from protocol.storage import connect
from simulations.processes.demo.ports import free_ports
from tests.stores.shelves import Book, Shelf


async def test_recover_restores_an_emptied_buckets_epochs_and_the_coordinators_ledger(url, cli, tmp_path):
    async with Participant(Shelf("a"), folder=tmp_path / "shop") as participant:
        await participant.call("shelf/a", Book(1))
    folder = tmp_path / "grown"
    listed = "c1=127.0.0.1:{}:{}".format(*free_ports(2))
    assert cli("keys", "init", folder, "--from", tmp_path / "shop", "--store", url, "--coordinators", listed).code == 0
    saved = cli("backup", tmp_path / "backup", "--dir", folder, "--json").document["epoch"]
    bucket = connect(url, "shop", writable=True)
    keys = list(bucket.list(""))
    for key in keys:
        bucket.delete(key)

    assert cli("recover", "--from", tmp_path / "backup", "--dir", folder, "--json").document["epoch"] == saved
    assert list(bucket.list("")) == keys
    assert saved in cli("store", "check", "--dir", folder, "--offline", "--json").document["whole"]
