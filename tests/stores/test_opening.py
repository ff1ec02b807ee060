"""URLs, credentials and stores of other packages. No test here makes a cloud client."""

import subprocess
import sys
import tomllib

import pytest

from protocol.errors import ConfigError
from protocol.storage import open_store
from protocol.storage.credentials import find_credentials
from protocol.storage.urls import check_shared
from simulations.processes.demo.ports import free_ports
from tests.stores.shelves import CLUSTER, contents
from tests.support.prerequisites import ROOT
from tests.support.servers.s3_server import variables


@pytest.mark.parametrize(
    "url",
    [
        "s3://id:canary@b/p",
        "s3://id:can/canary@b",
        "az://c/p?sig=canary",
        "x://canary@h",
        "s3://id:canary/p",
        "s3://",
        "gs://b/../c",
        "s3://b//c",
    ],
)
def test_a_url_with_a_secret_or_without_a_bucket_is_refused_and_not_repeated(url):
    with pytest.raises(ConfigError, match="environment") as caught:
        check_shared(url)
    assert "canary" not in str(caught.value)


@pytest.mark.parametrize("scheme", ["s3", "gs", "az"])
def test_the_role_of_the_machine_is_used_only_if_it_is_asked_for(scheme):
    for env in (
        {},
        {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": " ", "AWS_ROLE_ARN": "r", "AZURE_CLIENT_ID": "c"},
    ):
        with pytest.raises(ConfigError, match="CLEANCUT_STORE_CREDENTIALS=machine"):
            find_credentials(scheme, env)
    assert find_credentials(scheme, {"CLEANCUT_STORE_CREDENTIALS": "machine"}) == {}


def test_a_profile_of_aws_is_read_and_variables_come_first(tmp_path):
    file = tmp_path / ".aws" / "credentials"
    file.parent.mkdir()
    file.write_text("[shop]\naws_access_key_id = id\naws_secret_access_key = a%b\n")
    env = {"HOME": str(tmp_path), "AWS_PROFILE": "shop"}
    assert find_credentials("s3", env) == {"access_key_id": "id", "secret_access_key": "a%b"}
    assert [*find_credentials("s3", env | {"AWS_ACCESS_KEY_ID": "x", "AWS_SECRET_ACCESS_KEY": "y"}).values()] == [
        "x",
        "y",
    ]
    with pytest.raises(ConfigError, match="no profile 'other'"):
        find_credentials("s3", env | {"AWS_PROFILE": "other"})
    with pytest.raises(ConfigError, match=r"AWS_SESSION_TOKEN_FILE.*cannot be read"):
        find_credentials("s3", env | {"AWS_SESSION_TOKEN_FILE": str(tmp_path / "none")})


def test_a_folder_needs_no_obstore_and_a_bucket_names_the_extra(tmp_path):
    program = (
        f"import sys; sys.modules['obstore'] = None\nfrom protocol import open_store\nopen_store({str(tmp_path)!r}, "
        "'a'); open_store('s3://b', 'a')"
    )
    ended = subprocess.run(
        [sys.executable, "-c", program], env=variables(*free_ports(1)), capture_output=True, text=True, check=False
    )
    assert ended.stderr.endswith("pip install 'obstore>=0.12'\n")


@pytest.fixture
def example(tmp_path, monkeypatch):
    """examples/stores, as pip would install it."""
    folder = ROOT / "examples" / "stores"
    installed = tmp_path / "site" / "more_stores-1.dist-info"
    points = tomllib.loads((folder / "pyproject.toml").read_text())["project"]["entry-points"]["cleancut.stores"]
    installed.mkdir(parents=True)
    lines = [
        f"{name} = {value}"
        for name, value in (points | dict.fromkeys(("broken", "postgres"), "no_such_module:open")).items()
    ]
    (installed / "entry_points.txt").write_text("\n".join(["[cleancut.stores]", *lines]))
    monkeypatch.syspath_prepend(installed.parent)
    monkeypatch.syspath_prepend(folder)
    return f"fsspec-file://{tmp_path}/other"


def test_a_store_of_another_package_takes_a_copy(cli, example, filled):
    assert cli("store", "copy", filled.url, example).code == 0
    assert contents(open_store(example, CLUSTER)) == contents(filled)
    assert cli("store", "check", "--store", example, "--cluster", CLUSTER).code == 0
    assert "no_such_module:open cannot open" in cli("store", "test", "broken://x").err
    assert "no_such_module:open cannot open" in cli("store", "test", "postgres://127.0.0.1:0/x").err


def test_fsspec_meets_the_store_contract_except_for_atomic_writes(cli, example, tmp_path):
    ended = cli("store", "test", example, "--json")
    broken = {check["promise"] for check in ended.document["checks"] if not check["ok"]}
    assert broken <= {"a reader never sees half of a put", "replace is one step", "of racing puts one creates"}
    assert ended.code == bool(broken)
    assert not [path for path in (tmp_path / "other").rglob("*") if path.is_file()]
