"""One S3 server for all tests of a process. Each test has its own proxy and prefix."""

import secrets
import shutil

import pytest

from protocol.storage import open_store
from tests.stores.shelves import CLUSTER, fill, write_secret
from tests.support.servers.s3_server import BUCKET, faulty_proxy, seaweedfs, variables
from tests.unit.coordinator.cli.conftest import cli  # noqa: F401


@pytest.fixture(scope="session")
def s3_port(tmp_path_factory):
    with seaweedfs(tmp_path_factory.mktemp("seaweedfs")) as port:
        yield port


@pytest.fixture
def proxy(s3_port, monkeypatch):
    with faulty_proxy(s3_port) as proxy:
        for name, value in variables(proxy.server_port).items():
            monkeypatch.setenv(name, value)
        yield proxy


@pytest.fixture
def url(proxy):
    return f"s3://{BUCKET}/tests/{secrets.token_hex(6)}"


@pytest.fixture(scope="session")
def foreign(tmp_path_factory):
    """The store of another cluster with the same name."""
    return fill(tmp_path_factory.mktemp("foreign"), epochs=4, other=200)


@pytest.fixture(scope="session")
def original(tmp_path_factory):
    folder = tmp_path_factory.mktemp("original")
    fill(folder)
    return folder


@pytest.fixture
def filled(original, tmp_path, monkeypatch):
    """A folder with three epochs. Commands find its secret."""
    monkeypatch.setenv("CLEANCUT_SECRET_FILE", str(write_secret(tmp_path / "cluster.secret")))
    return open_store(str(shutil.copytree(original, tmp_path / "store")), CLUSTER)
