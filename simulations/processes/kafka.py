"""Runs Apache Kafka on loopback, in KRaft mode, for the tests and for ``cleancut bench stream``.

It needs Java 17 or later. ``python -m simulations.processes.kafka`` fetches the jars (43 MB) with Maven, once.
"""

from __future__ import annotations

import ctypes
import secrets
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self

from simulations.processes import maven
from simulations.processes.demo.ports import free_ports

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

VERSION: Final = "4.4.0"
JARS: Final = maven.CACHE / f"kafka-{VERSION}"
QUICK_START: Final = ("-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1")
"""Options for a JVM that lives for seconds: without the optimizing compiler, it needs less CPU to start."""
_STARTED: Final = "Kafka Server started"
_START_SECONDS: Final = 100
_POLL_SECONDS: Final = 0.1
_PR_SET_PDEATHSIG: Final = 1
_LIBC: Final = ctypes.CDLL(None)


def what_is_missing() -> str:
    """Say what has to be installed before a broker can start, or return an empty string."""
    if not shutil.which("java"):
        return "Apache Kafka needs Java 17 or later. On Debian or Ubuntu: apt-get install default-jre-headless"
    if JARS.is_dir():
        return ""
    if not shutil.which("mvn"):
        return "Apache Kafka is fetched with Maven. On Debian or Ubuntu: apt-get install maven"
    return "Apache Kafka has not been fetched. Run `python -m simulations.processes.kafka`, or `make kafka-broker`"


def fetch_jars() -> None:
    """Fetch Kafka and its dependencies from the repository that Maven is configured for."""
    # The logger's version is that of Kafka's own slf4j-api.
    maven.fetch(JARS, f"org.apache.kafka:kafka_2.13:{VERSION}", "org.slf4j:slf4j-simple:1.7.36")


class KafkaCluster:
    """Nodes that are both broker and controller, numbered from 0. As a context manager, it starts and kills them.

    Args:
        folder: Receives the nodes' data, settings and logs.
        brokers: The number of nodes. Kafka's internal topics have a replica on each.
        settings: Broker settings that are added to ours, or replace them.
        users: If given, `secure_servers` accept these users with TLS and SCRAM. They have no rights until access
            lists grant some. `servers` stay open to everybody, as the administrator's way in.
        java_options: Options of each node's JVM.
    """

    def __init__(
        self,
        folder: Path,
        brokers: int = 1,
        *,
        settings: Mapping[str, object] | None = None,
        users: Sequence[str] = (),
        java_options: Sequence[str] = QUICK_START,
    ) -> None:
        self._folder = folder
        self._nodes = range(brokers)
        self._extra_settings = dict(settings or {})
        self._passwords = {user: secrets.token_hex(8) for user in users}
        self._java_options = java_options
        self._plain, self._secure, self._controllers = (
            [f"127.0.0.1:{port}" for port in free_ports(brokers)] for _ in range(3)
        )
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self.servers = ",".join(self._plain)
        self.secure_servers = ",".join(self._secure)

    def login(self, user: str) -> dict[str, str]:
        """Return the librdkafka settings with which `user` connects to `secure_servers`."""
        return {
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": str(self._folder / "certificate.pem"),
            "sasl.mechanism": "SCRAM-SHA-256",
            "sasl.username": user,
            "sasl.password": self._passwords[user],
        }

    def __enter__(self) -> Self:
        self._folder.mkdir(parents=True, exist_ok=True)
        if self._passwords:
            self._create_certificate()
        cluster_id = secrets.token_hex(11)
        for node in self._nodes:
            self._format(node, cluster_id)
        try:
            self.start(*self._nodes)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for node in list(self._processes):
            self.kill(node)

    def start(self, *nodes: int) -> None:
        """Start nodes, and wait until they serve. On Linux, they are killed when the calling thread ends.

        Raises:
            RuntimeError: A node has exited, or has not started in time.
        """
        for node in nodes:
            command = [*_java("kafka.Kafka", self._java_options), f"{node}.properties"]
            with self._log(node).open("wb") as log:
                self._processes[node] = subprocess.Popen(  # noqa: S603 - our own command
                    command,
                    cwd=self._folder,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    preexec_fn=_die_with_parent if sys.platform == "linux" else None,  # noqa: PLW1509 - one system call
                )
        deadline = time.monotonic() + _START_SECONDS
        for node in nodes:
            while _STARTED not in (output := self._log(node).read_text(errors="replace")):
                if self._processes[node].poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError(f"Kafka's node {node} did not start:\n{output[-3000:]}")
                time.sleep(_POLL_SECONDS)

    def stop(self, node: int) -> None:
        """Shut a node down gracefully, so that it hands its partitions over first."""
        self._processes[node].terminate()
        self._processes[node].wait()
        del self._processes[node]

    def kill(self, node: int) -> None:
        """Kill a node. The others notice after ``broker.session.timeout.ms``."""
        process = self._processes.pop(node)
        process.kill()
        process.wait()

    def _log(self, node: int) -> Path:
        return self._folder / f"{node}.log"

    def _format(self, node: int, cluster_id: str) -> None:
        lines = [f"{name}={value}\n" for name, value in self._settings(node).items()]
        (self._folder / f"{node}.properties").write_text("".join(lines))
        command = [*_java("kafka.tools.StorageTool", QUICK_START), "format", "-t", cluster_id]
        command += ["-c", f"{node}.properties"]
        for user, password in self._passwords.items():
            command += ["--add-scram", f"SCRAM-SHA-256=[name={user},password={password}]"]
        _run(command, self._folder)

    def _settings(self, node: int) -> dict[str, object]:
        listeners = f"PLAINTEXT://{self._plain[node]}"
        if self._passwords:
            listeners += f",SASL_SSL://{self._secure[node]}"
        settings: dict[str, object] = {
            "node.id": node,
            "log.dirs": f"data-{node}",
            "process.roles": "broker,controller",
            "listeners": f"{listeners},CONTROLLER://{self._controllers[node]}",
            "advertised.listeners": listeners,
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL,CONTROLLER:PLAINTEXT",
            "controller.listener.names": "CONTROLLER",
            "controller.quorum.voters": ",".join(f"{voter}@{self._controllers[voter]}" for voter in self._nodes),
            "offsets.topic.replication.factor": len(self._nodes),
            "transaction.state.log.replication.factor": len(self._nodes),
            "transaction.state.log.min.isr": min(2, len(self._nodes)),
            # The defaults are 50 partitions each and a buffer of 128 MB, which only slow a small cluster down.
            "offsets.topic.num.partitions": len(self._nodes),
            "transaction.state.log.num.partitions": len(self._nodes),
            "log.cleaner.dedupe.buffer.size": 8 << 20,
        }
        if self._passwords:
            settings |= {
                "ssl.keystore.type": "PEM",
                "ssl.keystore.location": "keystore.pem",
                "sasl.enabled.mechanisms": "SCRAM-SHA-256",
                "listener.name.sasl_ssl.scram-sha-256.sasl.jaas.config": (
                    "org.apache.kafka.common.security.scram.ScramLoginModule required;"
                ),
                "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
                "super.users": "User:ANONYMOUS",
            }
        return settings | self._extra_settings

    def _create_certificate(self) -> None:
        command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=kafka"]
        command += ["-addext", "subjectAltName=IP:127.0.0.1", "-keyout", "key.pem", "-out", "certificate.pem"]
        _run(command, self._folder)
        parts = [(self._folder / name).read_text() for name in ("key.pem", "certificate.pem")]
        (self._folder / "keystore.pem").write_text("".join(parts))


def _java(main_class: str, options: Sequence[str]) -> list[str]:
    return ["java", *options, "-cp", f"{JARS}/*", main_class]


def _run(command: Sequence[str], folder: Path | str) -> None:
    result = subprocess.run(command, cwd=folder, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)  # noqa: S603 - our own commands
    if result.returncode:
        raise RuntimeError(f"{command[0]} failed with status {result.returncode}:\n{result.stdout}{result.stderr}")


def _die_with_parent() -> None:
    _LIBC.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


if __name__ == "__main__":
    if not JARS.is_dir() and shutil.which("mvn"):
        sys.stderr.write(f"fetching Apache Kafka {VERSION} into {JARS}\n")
        fetch_jars()
    sys.exit(what_is_missing() or 0)
