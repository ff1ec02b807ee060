"""Builds librdkafka's settings from the user's, for `KafkaSource` and `KafkaSink`."""

from __future__ import annotations

import math
import re
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

from cleancut.streams.credentials import Redactor
from cleancut.streams.libraries import require_library
from protocol.errors import ConfigError

TIMEOUT_SECONDS: Final = 10.0
UPGRADE_CLIENT: Final = "pip install 'confluent-kafka>=2.13'"
_SCRAM_VERSION_MIN: Final = 0x02060100
"""librdkafka 2.6.1. Earlier ones repeat their nonce, which Kafka 4 answers with "invalid credentials"."""
_CAUSE_SECONDS: Final = 45.0
"""How long a connection's error explains timeouts. The client repeats a lasting error every 30 s."""
_SECRET_SETTING: Final = re.compile(r"password|secret|passphrase|key\.pem|oauthbearer\.config|jaas")
_FIXED: Final = {"enable.auto.commit": False, "enable.partition.eof": True, "isolation.level": "read_committed"}
_DEFAULTS: Final = {"log_level": 0, "enable.metrics.push": False, "reconnect.backoff.max.ms": 2_000}
_CONSUMER_DEFAULTS: Final = {
    "queued.max.messages.kbytes": 4_096,
    # By default, fetching pauses for a second whenever that queue is full.
    "fetch.queue.backoff.ms": 10,
    "fetch.wait.max.ms": 100,
}


def checked_topic(topic: object, setting: str = "topic") -> str:
    """Return a legal topic name, or raise `ConfigError`."""
    if not isinstance(topic, str) or not re.fullmatch(r"[\w.-]{1,249}", topic, re.ASCII):
        raise ConfigError(setting, f"must be one topic's name, of letters, digits, '.', '_' and '-'; got {topic!r}")
    return topic


def _offline(config: Mapping[str, Any]) -> dict[str, Any]:
    """Without servers, a client checks its settings and certificates, and connects to nothing."""
    ignored = {"bootstrap.servers", "metadata.broker.list", "oauth_cb"}
    return {name: value for name, value in config.items() if name not in ignored}


class KafkaSettings:
    def __init__(self, user: str, servers: str | Sequence[str], config: Mapping[str, Any] | None) -> None:
        require_library("confluent_kafka", "kafka", user)
        addresses = ",".join(servers) if isinstance(servers, list | tuple) else servers
        if not isinstance(addresses, str) or not addresses.strip() or "@" in addresses:
            raise ConfigError("servers", "must be 'host:port' or a list of those; put all other settings in config=")
        self._servers = addresses.strip().replace("kafka://", "")
        self._config = dict(config or {})
        self.secrets = [str(value) for name, value in self._config.items() if _SECRET_SETTING.search(name)]
        self._last_error = ""
        self._last_error_at = self._disconnected_at = -math.inf
        if self._config:
            self._check()

    def _check(self) -> None:
        from confluent_kafka import Consumer, KafkaException

        try:
            Consumer(_offline(self.for_consumer("check", reset="error"))).close()
        except (KafkaException, TypeError, ValueError) as error:
            reason = Redactor(self.secrets).describe(error)
            raise ConfigError("config", f"takes librdkafka's settings, such as 'sasl.username': {reason}") from None

    def common(self) -> dict[str, Any]:
        """Return the settings of any client. The user's override the defaults."""
        return {**_DEFAULTS, "error_cb": self._note_error, **self._config, "bootstrap.servers": self._servers}

    def refusal_of_producer(self, config: Mapping[str, Any]) -> str:
        """Return why the client makes no producer with these settings, or ""."""
        from confluent_kafka import KafkaException, Producer

        try:
            Producer(_offline(config))
        except KafkaException as error:
            return Redactor(self.secrets).describe(ValueError(error.args[0].str())).removeprefix("ValueError: ")
        return ""

    def for_consumer(self, name: str, *, reset: str) -> dict[str, Any]:
        """The client requires a group id. It never joins that group, and commits nothing to it."""
        defaults = {**_CONSUMER_DEFAULTS, "group.id": f"cleancut.{name}"}
        return {**defaults, **self.common(), **_FIXED, "auto.offset.reset": reset}

    def _note_error(self, error: Any) -> None:  # noqa: ANN401 - the library's KafkaError
        if error.name() == "_ALL_BROKERS_DOWN":
            self._disconnected_at = time.monotonic()
        else:
            self._last_error = error.str() + self._login_advice(error)
            self._last_error_at = time.monotonic()

    def _login_advice(self, error: Any) -> str:  # noqa: ANN401 - the library's KafkaError
        from confluent_kafka import libversion

        mechanism = str(self._config.get("sasl.mechanism") or self._config.get("sasl.mechanisms"))
        version, number = libversion()
        if error.name() != "_AUTHENTICATION" or "SCRAM" not in mechanism or number >= _SCRAM_VERSION_MIN:
            return ""
        return f". Kafka 4 refuses any SCRAM login of librdkafka {version}: {UPGRADE_CLIENT}"

    def explain(self, error: Exception) -> str:
        """Describe a `KafkaException`. Refused connections and logins look like timeouts, so their cause is shown.

        The client reports that cause only when it is polled, so poll it first.
        """
        cause = error.args[0]
        if cause.name() not in {"_TIMED_OUT", "_TRANSPORT"}:
            return str(cause.str())
        recently = time.monotonic() - _CAUSE_SECONDS
        if self._last_error_at > recently:
            return self._last_error
        if self._disconnected_at > recently:
            # The client reports no error if a broker accepts a connection and then closes it.
            protocol = str(self._config.get("security.protocol", "PLAINTEXT")).upper()
            return (
                f"{self._servers} closes the connection without an answer. If that port expects TLS or a login, "
                f"set security.protocol in config= to SSL, SASL_SSL or SASL_PLAINTEXT to match; it is {protocol} now"
            )
        return str(cause.str())
