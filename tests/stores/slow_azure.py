"""The bucket store on Azurite, Microsoft's emulator of Azure Storage: `make test-stores`."""

import base64
import hmac
import os
import shutil
import subprocess
import traceback
from urllib.parse import urlencode

import pytest

from protocol.errors import ObjectConflict, StoreError
from protocol.storage import clusters_in, open_store
from simulations.processes.demo.ports import free_ports
from tests.support.prerequisites import leave_out
from tests.support.servers.s3_server import FAULTS, ask, faulty_proxy

pytestmark = pytest.mark.timeout(300)
KEY = b"the key of the tests"
URL = "az://epochs/tests"
RIGHTS = {
    "sp": "rwdlc",
    "ss": "b",
    "srt": "sco",
    "st": "",
    "se": "2099-01-01T00:00:00Z",
    "sip": "",
    "spr": "",
    "sv": "2019-12-12",
}
SIGNATURE = base64.b64encode(hmac.digest(KEY, "\n".join(["tester", *RIGHTS.values(), ""]).encode(), "sha256"))
SECRETS = {
    "AZURE_STORAGE_ACCOUNT_KEY": base64.b64encode(KEY).decode(),
    "AZURE_STORAGE_SAS_TOKEN": urlencode({name: value for name, value in RIGHTS.items() if value} | {"sig": SIGNATURE}),
}


@pytest.fixture
def azure(request, tmp_path, monkeypatch):
    program = shutil.which("azurite-blob") or leave_out("Azurite is not installed: npm install -g azurite")
    [port] = free_ports(1)
    options = f"--blobHost 127.0.0.1 --blobPort {port} --disableTelemetry --inMemoryPersistence --silent"
    env = {"PATH": os.environ["PATH"], "AZURITE_ACCOUNTS": f"tester:{SECRETS['AZURE_STORAGE_ACCOUNT_KEY']}"}
    with (
        subprocess.Popen([program, *options.split()], cwd=tmp_path, env=env, stdout=subprocess.PIPE) as server,
        faulty_proxy(port) as proxy,
    ):
        try:
            assert any(b"successfully" in line for line in server.stdout)
            assert ask(port, "PUT", f"/tester/epochs?restype=container&{SECRETS['AZURE_STORAGE_SAS_TOKEN']}")[0] == 201
            monkeypatch.setenv("AZURE_STORAGE_ENDPOINT", f"http://127.0.0.1:{proxy.server_port}/tester")
            monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "tester")
            monkeypatch.setenv(request.param, SECRETS[request.param])
            yield proxy
        finally:
            server.kill()


# Azurite cannot delete in batches with a SAS token, and obstore deletes no other way.
@pytest.mark.parametrize("azure", ["AZURE_STORAGE_ACCOUNT_KEY"], indirect=True)
def test_the_azure_store_meets_its_contract(azure, cli):
    ended = cli("store", "test", URL)
    assert ended.code == 0, ended.out + ended.err


@pytest.mark.parametrize("azure", SECRETS, indirect=True)
def test_ambiguous_writes_are_settled_and_errors_show_no_token(azure):
    store = open_store(URL, "shop")
    assert clusters_in(URL) == ["shop"]
    for number, fault in enumerate(FAULTS):
        azure.next("PUT", fault)
        store.put(f"a/{number}", b"ours")
        azure.next("PUT", fault)
        with pytest.raises(ObjectConflict):
            store.put(f"a/{number}", b"late")
    for fault in (403, "cut request"):
        azure.choose = lambda method, path, fault=fault: fault
        with pytest.raises(StoreError) as caught:
            store.put("b", b"x")
        assert "sig=" not in "".join(traceback.format_exception(caught.value))
