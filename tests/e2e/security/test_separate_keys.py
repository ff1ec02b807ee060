"""P13 with real coordinators and participants: a participant's key lets it be that participant, and nothing more."""

import json
import os
import shutil
import ssl
import urllib.error
import urllib.request
from functools import partial
from hashlib import sha256
from pathlib import Path

import aiohttp
import msgspec
import pytest

from coordinator.cli.root import run
from participant import Agent, BlockingClient, Context, Participant, handler, value
from participant.agents.messaging.messages import MessageRegistry
from participant.runtime.cluster.operators.state_check import check_states
from participant.runtime.persistence.epochs import loader, writer
from protocol.control.messages import LocalReport, Register, Registered, decode_from_coordinator, encode_control
from protocol.epochs.documents import decode_manifest
from protocol.epochs.outlines import sign_outline
from protocol.errors import ConfigError
from protocol.keys import ClusterKeys, read_secret, trust
from protocol.storage import connect
from simulations.processes.demo.ports import free_ports
from tests.e2e.programs.keyed_program import Diary, Tell
from tests.e2e.storage.folder_rig import cleancut, start
from tests.support.live_files import holding
from tests.support.waiting import block_until, until

__all__ = ["cleancut", "start"]
pytestmark = pytest.mark.timeout(240)

PROGRAM = str(Path(__file__).parents[1] / "programs/keyed_program.py")


def init(cleancut, more=""):
    raft, http = free_ports(2)
    cleancut(f"keys init shop --cluster shop --coordinators c1=127.0.0.1:{raft}:{http} {more}", None)
    return f"http://127.0.0.1:{http}"


def coordinator(start):
    process = start("coordinator.cli", "coordinator", "--config", "shop/c1.toml", program="-m")
    assert "ready" in process.stdout.readline()
    return process


def keys_in(path):
    return ClusterKeys.from_secret(read_secret(path))


def status(url, token, body=None, context=None):
    request = urllib.request.Request(url, body and json.dumps(body).encode(), {"Authorization": f"Bearer {token}"})
    try:
        with urllib.request.urlopen(request, context=context) as answer:
            return answer.status
    except urllib.error.HTTPError as error:
        with error:
            return error.code


def kind_of_keys(capsys):
    run(["doctor", "--dir", "shop", "--json", "--timeout", "1"])
    checks = json.loads(capsys.readouterr().out)["checks"]
    return next(check["detail"] for check in checks if check["name"] == "keys").partition(":")[0]


def tell(sender, receiver, agent, text):
    sender.order(f"{agent}={text}")
    block_until(lambda: text in receiver.order().get(agent, ()))


def epoch(cleancut):
    block_until(lambda: cleancut("status")["epochs"]["committed"])
    cleancut("epoch trigger")
    return cleancut("status")["epochs"]["committed"]


def test_after_migration_old_epochs_restore_and_the_shared_secret_is_no_longer_valid(
    start, cleancut, capsys, monkeypatch
):
    monkeypatch.setenv("SERIALIZER", "cloudpickle")  # so participants check the old signatures, too
    url = init(cleancut, "--durability turn")
    processes = [coordinator(start), *(start("shop", name, name, program=PROGRAM) for name in "ab")]
    processes[2].order()
    tell(processes[1], processes[2], "b", "before")
    epoch(cleancut)
    cleancut("epoch trigger --name old")
    tell(processes[1], processes[2], "b", "in-the-log")
    assert kind_of_keys(capsys) == "shared"
    assert cleancut("keys separate", code=6)["error"]["code"] == "in-use"
    for process in processes:
        process.crash()
    assert cleancut("keys participant a --into a", code=6)["error"]["code"] == "shared-secret"
    former = keys_in("shop/cluster.secret")

    assert cleancut("keys separate")["epochs"] >= 2
    assert not cleancut("keys separate")["moved"]
    assert kind_of_keys(capsys) == "separate"
    for name in "ab":
        cleancut(f"keys participant {name} --into {name}")
    coordinator(start)
    a, b = (start(name, name, name, program=PROGRAM) for name in "ab")
    tell(a, b, "b", "after")
    assert b.order()["b"] == ["before", "in-the-log", "after"]
    b.crash()
    b = start("b", "b", "b", program=PROGRAM)
    tell(a, b, "b", "new-process")
    cleancut("epoch restore old --yes")
    block_until(lambda: b.order().get("b", [])[:1] == ["before"])
    epoch(cleancut)
    cleancut("epoch trigger --name new")  # Retention keeps a savepoint, however long the next commands take.
    newest = cleancut("epoch show new")["epoch"]
    cleancut("store check")
    audit = cleancut("audit")
    assert not audit["unverified"]
    assert [entry for entry in audit["entries"] if '"old"' in entry["what"] and "restore" not in entry["what"]]
    cleancut("epoch export old --out old.cleancut")
    cleancut("keys public --out shop.pub")
    cleancut("verify old.cleancut --key shop.pub", None)

    assert status(f"{url}/v1/status", former.token("operator")) == 401
    assert status(f"{url}/v1/participant", former.participant_token("a"), {"participant": "a", "boot_id": ""}) == 401
    assert (
        "refuses our token" in start("shop", "c", "c", "secret_file=shop/cluster.secret.former", program=PROGRAM).end()
    )
    old = cleancut("epoch show old")["epoch"]
    for number in (old, newest):
        (path,) = Path("shop/store").rglob(f"epochs/{number:020d}.json")
        changed = msgspec.structs.replace(decode_manifest(path.read_bytes()), policy="forged")
        path.unlink()
        path.write_bytes(sign_outline(changed, former))
        cleancut(f"epoch state {number} diary/b --offline", code=4)


@pytest.fixture
def url(start, cleancut):
    """Of a cluster that runs, with keys in the folders a and workers."""
    made = init(cleancut)
    cleancut("keys participant a --into a")
    cleancut("keys participant worker-* --into workers")
    coordinator(start)
    return made


async def test_a_key_registers_and_reports_only_for_its_own_name(url, cleancut):
    async with aiohttp.ClientSession() as http:

        async def register(token, name):
            socket = await http.ws_connect(f"{url}/v1/participant", headers={"Authorization": f"Bearer {token}"})
            message = Register(cluster="shop", participant=name, boot_id=name, build="test", address="", agents=())
            await socket.send_bytes(encode_control(message))
            return socket, decode_from_coordinator(await socket.receive_bytes())

        own, workers = (keys_in(f"{name}/participant.key").strongest_token() for name in ("a", "workers"))
        block_until(lambda: status(f"{url}/healthz", "") == 200)
        unbound = cleancut("keys token participant")["token"]
        for token, name in ((own, "worker-1"), (own, "aa"), (workers, "a"), (workers, "worker"), (unbound, "a")):
            assert (await register(token, name))[1].code == "wrong-token"
            assert status(f"{url}/v1/participant", token, {"participant": name, "boot_id": name}) == 403
        _, worker = await register(workers, "worker-1")
        socket, me = await register(own, "a")
        assert isinstance(me, Registered)

        report = LocalReport(session=worker.session, incarnation=1, epoch=1, snapshot="b3:" + "0" * 64)
        await socket.send_bytes(encode_control(report))
        async for _ in socket:
            pass
        assert socket.close_code == 4003


def test_participant_key_cannot_issue_tokens_or_signatures(url, cleancut):
    secret = json.loads(Path("shop/cluster.secret").read_text())["secret"]
    assert sorted(os.listdir("a")) == ["cleancut.json", "participant.key"]
    assert not holding(secret, "a")
    key = keys_in("a/participant.key")

    assert status(f"{url}/v1/status", key.strongest_token()) == 403
    assert status(f"{url}/v1/keys", key.strongest_token(), {"name": "b", "role": "participant"}) == 403
    for command in (
        "keys token operator",
        "keys token viewer --name x",
        "keys participant b --into b",
        "keys separate",
    ):
        assert "key of participant a" in cleancut(command, "a", code=2)["error"]["message"]
    with pytest.raises(ConfigError, match="key of participant a"):
        key.sign_manifest(b"{}")
    # Taken as a secret, no part of the file gives the cluster's tokens.
    for part in (Path("a/participant.key").read_bytes()[30:], key.public_key(), key.strongest_token().encode()):
        assert status(f"{url}/v1/status", ClusterKeys.from_secret(part).token("operator")) == 401


@pytest.mark.thorough
def test_pods_share_a_key_load_no_pickle_of_another_and_end_when_it_is_revoked(
    url, start, cleancut, monkeypatch, capsys
):
    monkeypatch.setenv("SERIALIZER", "cloudpickle")
    a = start("a", "a", "a", program=PROGRAM)
    one, two = (start("workers", f"worker-{n}", f"w{n}", program=PROGRAM) for n in (1, 2))
    for host in (a, one, two):
        host.order()
    tell(a, one, "w1", "hello")
    assert "#" not in json.dumps(cleancut("participants"))
    assert "transport_frames_unopened" in a.order(), "its channels are sealed"

    # The check before a restore decodes states, too.
    block_until(lambda: run(["epoch", "trigger", "--dir", "shop"]) == 0)
    capsys.readouterr()
    check = partial(check_states, cleancut("status")["epochs"]["newest_committed"], ["diary/w1"], {"diary": Diary})
    store = connect("shop/store", "shop", writable=False)
    given = {"store": store, "registry": MessageRegistry(), "allow_cloudpickle": True}
    assert "would run code written under another key" in str(check(keys=keys_in("a/participant.key"), **given))

    cleancut("agent move diary/w1 worker-2")
    block_until(lambda: two.order().get("w1") == ["hello"])
    assert "would run code written under another key" in json.dumps(cleancut("agent move diary/w1 a", code=6))
    assert "w1" not in a.order()

    block_until(lambda: {key["name"] for key in cleancut("keys list")["keys"]} == {"a", "worker-*"})
    cleancut("keys revoke worker-*")
    block_until(lambda: "the token of worker-* was revoked" in Path("worker-2.log").read_text())


class Jar(Agent, kind="jar", serializer="cloudpickle"):
    held = value(str, default="")

    @handler
    async def on_tell(self, ctx: Context, message: Tell) -> str:
        self.held += message.text
        return self.held


async def test_filed_agents_pickles_are_not_loaded_under_another_key(url, monkeypatch, caplog):
    monkeypatch.setattr(writer, "EncodingLimits", partial(writer.EncodingLimits, filed_at=1))
    monkeypatch.setattr(loader, "samples", lambda records: ())  # a writer chooses its samples, so they guard nothing
    host = partial(Participant, hosts=[Jar], allow_cloudpickle=True, idle_after=0.01)
    async with host(folder="workers", id="worker-1") as one:
        await one.ingest("jar/x", Tell("", "a"))
        await until(lambda: one.statistics()["agents_asleep"])
        await one.leave(timeout=200)
    assert one.statistics()["agents_filed"] == 1

    async with host(folder="a") as other:
        await until(lambda: "jar/x: worker-1 has saved its state with cloudpickle" in caplog.text)
        assert not other.statistics()["agents_asleep"]
    async with host(folder="workers", id="worker-2") as two:
        await until(lambda: two.statistics()["agents_asleep"])


def test_tickets_are_valid_only_at_their_own_host(start, cleancut):
    url = init(cleancut, "--https --durability turn").replace("http:", "https:")
    cleancut("keys participant worker-* --into workers")
    coordinator(start)
    one, two = (start("workers", f"worker-{n}", f"w{n}", program=PROGRAM) for n in (1, 2))
    one.order(), two.order()

    with BlockingClient(folder="workers") as client:
        block_until(lambda: client.call("diary/w1", Tell("diary/w1", "called")) and one.order()["direct_inputs"])
    block_until(lambda: one.order("w2?called") and two.order()["direct_replies"])

    token = cleancut("keys token operator")["token"]
    request = urllib.request.Request(f"{url}/v1/hosts", headers={"Authorization": f"Bearer {token}"})
    with urllib.request.urlopen(request, context=trust("ca", "workers/ca.pem")) as answer:
        hosts = json.load(answer)["hosts"]
    assert [host_entry["url"] for host_entry in hosts] == [None, None], "no caller is led to send its own token there"
    first, second = (host_entry["ticket"] for host_entry in hosts)
    for ticket in (first, second):
        shown = ssl.get_server_certificate(("127.0.0.1", int(ticket["url"].rpartition(":")[2])))
        assert sha256(ssl.PEM_cert_to_DER_cert(shown)).hexdigest() == ticket["certificate"]
    host = first["url"].replace("https:", "http:") + "/v1/hosts"
    assert status(host, first["token"]) == 200
    assert status(host.replace("/v1/hosts", "/healthz"), "") == 200
    for wrong in (second["token"], token, keys_in("workers/participant.key").strongest_token()):
        assert status(host, wrong) == 401
    assert status(f"{url}/v1/hosts", first["token"], context=trust("ca", "workers/ca.pem")) == 401

    # A scraper needs no ticket, and its token is good for nothing else.
    scraper = cleancut("keys token metrics --name scraper")["token"]
    block_until(lambda: status(host.replace("/v1/hosts", "/metrics"), scraper) == 200)
    assert status(host, scraper) == 403

    # A ticket has the caller's rights and no more, and is revoked with its token.
    named = cleancut("keys token client --name web --agent diary/w1")["token"]
    request = urllib.request.Request(f"{url}/v1/hosts?agent=diary/w1", headers={"Authorization": f"Bearer {named}"})
    with urllib.request.urlopen(request, context=trust("ca", "workers/ca.pem")) as answer:
        ticket = json.load(answer)["hosts"][0]["ticket"]["token"]
    block_until(lambda: status(host, ticket) == 200)
    assert status(host.replace("/v1/hosts", "/v1/agents/diary/w2/messages"), ticket, {"type": "Tell"}) == 403
    cleancut("keys revoke web")
    block_until(lambda: status(host, ticket) == 401)


@pytest.mark.thorough
def test_the_folder_has_the_keyring_and_wrong_names_are_refused(start, cleancut):
    init(cleancut)
    cleancut("keys encrypt --timeout 0.5")
    cleancut("keys participant worker-* --into workers")
    cleancut("keys participant worker-* --into workers")
    for name in ("*", "a*b", "A", "a/b", "a?"):
        cleancut(f"keys participant {name} --into other", code=2)
    for folder in ("shop", "workers"):
        assert cleancut(f"keys participant a --into {folder}", code=6)["error"]["code"] == "exists"
    with pytest.raises(ConfigError, match=r"is for worker-\*, and this machine is called"):
        Participant(folder="workers")
    assert "is for worker-*, not for a" in start("workers", "a", "a", program=PROGRAM).end()

    shutil.move("workers", "elsewhere")
    coordinator(start)
    worker = start("elsewhere", "worker-1", "w", program=PROGRAM)
    tell(worker, worker, "w", "canary")
    epoch(cleancut)
    assert "canary" in json.dumps(cleancut("epoch state latest diary/w"))
    Path("elsewhere/participant.key").write_bytes(Path("elsewhere/participant.key").read_bytes()[:-9])
    with pytest.raises(ConfigError, match="damaged"):
        keys_in("elsewhere/participant.key")
