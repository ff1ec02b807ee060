"""The HDFS store on a real name node and data node: `make test-stores`."""

import contextlib
import json
import shutil
import subprocess
import sys

import pytest

from cleancut import StoreError
from protocol.storage import connect, open_store
from protocol.storage.conformance import CHECKS
from simulations.processes.demo.ports import free_ports
from tests.stores.hadoop import JARS
from tests.support.prerequisites import leave_out
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(300)
SERVER = "org.apache.hadoop.hdfs.server"


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    java = shutil.which("java") or leave_out("Java is not installed")
    if not JARS.is_dir():
        leave_out("run `make hadoop`")
    folder = tmp_path_factory.mktemp("hdfs")
    (port,) = free_ports(1)
    listeners = ("namenode.http-address", "datanode.address", "datanode.http.address", "datanode.ipc.address")
    settings = {f"dfs.{name}": "127.0.0.1:0" for name in listeners} | {
        "fs.defaultFS": f"hdfs://127.0.0.1:{port}",
        "hadoop.tmp.dir": folder / "data",
        "dfs.replication": 1,
        "dfs.webhdfs.enabled": "false",
        "dfs.datanode.hostname": "localhost",
    }
    properties = "".join(
        f"<property><name>{key}</name><value>{text}</value></property>" for key, text in settings.items()
    )
    for name in ("core-site.xml", "hdfs-site.xml"):
        (folder / name).write_text(f"<configuration>{properties}</configuration>")
    logging = (
        "rootLogger=WARN,out",
        "appender.out=org.apache.log4j.ConsoleAppender",
        "appender.out.layout=org.apache.log4j.SimpleLayout",
    )
    (folder / "log4j.properties").write_text("".join(f"log4j.{line}\n" for line in logging))
    for name in ("hdfs", "datanode"):
        (folder / "webapps" / name).mkdir(parents=True)
    opens = [f"--add-opens=java.base/{package}=ALL-UNNAMED" for package in ("java.lang", "java.nio", "sun.nio.ch")]
    command = [java, "-XX:TieredStopAtLevel=1", *opens, "-cp", f"{folder}:{JARS}/*"]
    subprocess.run([*command, f"{SERVER}.namenode.NameNode", "-format"], check=True)
    with contextlib.ExitStack() as running:
        for server in ("namenode.NameNode", "datanode.DataNode"):
            running.callback(running.enter_context(subprocess.Popen([*command, f"{SERVER}.{server}"])).kill)
        location = f"hdfs://127.0.0.1:{port}/epochs"

        def accepts_writes():
            with contextlib.suppress(StoreError):
                return open_store(location, "probe").put("probe", b"1") is not None

        block_until(accepts_writes, seconds=120)
        yield location


@pytest.mark.parametrize("name", CHECKS)
def test_the_store_conforms(url, name):
    CHECKS[name](connect(url, f"check{list(CHECKS).index(name)}", writable=True))


def test_the_demo_recovers_from_its_epochs(url, tmp_path):
    command = [sys.executable, "-m", "cleancut", "demo", "--store", url, "--dir", tmp_path / "run", "--json"]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert json.loads(ended.stdout)["rollbacks"]
