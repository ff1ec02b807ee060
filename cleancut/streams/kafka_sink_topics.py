"""Checks the topic of a `KafkaSink`, and creates its journal with the same replication. All calls block."""

from __future__ import annotations

import time
from typing import Any, Final

from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic  # type: ignore[attr-defined]  # documented as public

from cleancut.streams.kafka_settings import TIMEOUT_SECONDS, KafkaSettings

_APPEAR_SECONDS: Final = 2.0
"""How long a topic may be unknown. A broker that creates topics on first use does so after it has answered."""
_RECHECK_SECONDS: Final = 30.0
_MIN_IN_SYNC: Final = "min.insync.replicas"
_BROKERS_DEFAULT: Final = -1


class SinkTopics:
    def __init__(self, settings: KafkaSettings, topic: str, journal: str) -> None:
        self._settings = settings
        self._topic = topic
        self._journal = journal
        self._checked_at = 0.0
        self.has_found_topic = False
        """Whether the last check has reached the brokers, and they had the topic."""
        self.brokers = 0
        """How many brokers were running at the last check."""
        self.missing_replicas = ""
        """Describes the journal, if it has fewer replicas than the topic."""

    def prepare(self) -> None:
        """Create the journal if it is missing. Raises `ConnectionError` or `ValueError` with the remedy."""
        # A broker that creates the journal on first use would give it a retention time, and so lose tokens.
        admin = AdminClient({**self._settings.common(), "allow.auto.create.topics": False})
        replicas = self.await_topic()
        try:
            journal = self._describe(admin, self._journal)
            if not journal.partitions:
                self._create_journal(admin, replicas)
                self.missing_replicas = ""
                return
            policy = _setting_of(admin, self._journal, "cleanup.policy")
        except KafkaException as error:
            admin.poll(0)
            reason = self._settings.explain(error)
            if error.args[0].name() == "TOPIC_AUTHORIZATION_FAILED":
                reason += " The sink's user needs the rights Create, Read, Write and DescribeConfigs on it."
            raise ConnectionError(f"cannot open or create the compacted topic {self._journal}: {reason}") from None
        if policy != "compact":
            raise ValueError(f"topic {self._journal} would lose the sink's tokens: set its cleanup.policy to compact")
        self._compare(_replicas_of(journal), replicas)

    def recheck(self, client: Any) -> None:  # noqa: ANN401 - the library's producer
        """Now and then, see whether an operator has added the missing replicas."""
        if self.missing_replicas and time.monotonic() > self._checked_at + _RECHECK_SECONDS:
            topics = client.list_topics(timeout=TIMEOUT_SECONDS).topics
            self._compare(_replicas_of(topics.get(self._journal)), _replicas_of(topics.get(self._topic)))

    def _compare(self, of_journal: int, of_topic: int) -> None:
        self._checked_at = time.monotonic()
        problem = f"{self._journal} has a replication factor of {of_journal}, and {self._topic} has {of_topic}"
        self.missing_replicas = problem if of_journal < of_topic else ""

    def await_topic(self) -> int:
        """Return the topic's replication factor. Like any producer, this lets a broker create the topic."""
        admin = AdminClient(self._settings.common())
        self.has_found_topic = False
        deadline = None
        try:
            while not (topic := self._describe(admin, self._topic)).partitions:
                deadline = deadline or time.monotonic() + _APPEAR_SECONDS
                if time.monotonic() > deadline:
                    raise ValueError(f"topic {self._topic} does not exist: create it, or correct topic=")
                admin.poll(0.1)
        except KafkaException as error:
            admin.poll(0)
            reason = self._settings.explain(error)
            if error.args[0].name() == "TOPIC_AUTHORIZATION_FAILED":
                reason += " The sink's user needs the right Write on it."
            raise ConnectionError(f"cannot open topic {self._topic}: {reason}") from None
        self.has_found_topic = True
        return _replicas_of(topic)

    def _describe(self, admin: AdminClient, topic: str) -> Any:  # noqa: ANN401 - the library's metadata
        cluster = admin.list_topics(topic, timeout=TIMEOUT_SECONDS)
        self.brokers = len(cluster.brokers)
        found = cluster.topics[topic]
        if found.error is not None and found.error.name() not in {"UNKNOWN_TOPIC_OR_PART", "LEADER_NOT_AVAILABLE"}:
            raise KafkaException(found.error)
        return found

    def _create_journal(self, admin: AdminClient, replicas: int) -> None:
        config = {"cleanup.policy": "compact"}
        try:
            # Redpanda has no such setting.
            if min_in_sync := _setting_of(admin, self._topic, _MIN_IN_SYNC):
                config[_MIN_IN_SYNC] = min_in_sync
        except KafkaException as error:
            # The right to read the topic's settings is optional. Without it, the brokers' default applies.
            if error.args[0].name() != "TOPIC_AUTHORIZATION_FAILED":
                raise
        journal = NewTopic(self._journal, 1, replicas or _BROKERS_DEFAULT, config=config)
        try:
            admin.create_topics([journal], request_timeout=TIMEOUT_SECONDS)[self._journal].result()
        except KafkaException as error:
            if error.args[0].name() != "TOPIC_ALREADY_EXISTS":
                raise
        # A client that asks for the journal before the brokers have heard of it would take it for missing.
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not self._describe(admin, self._journal).partitions and time.monotonic() < deadline:
            admin.poll(0.02)


def _replicas_of(topic: Any) -> int:  # noqa: ANN401 - the library's metadata
    """Return the replication factor, or 0 if none is listed, as at Event Hubs. A moving partition lists more."""
    partitions = () if topic is None else topic.partitions.values()
    return min((len(partition.replicas) for partition in partitions), default=0)


def _setting_of(admin: AdminClient, topic: str, name: str) -> str:
    """Return a topic's setting, or "" if the broker does not list it."""
    resource = ConfigResource("topic", topic)
    entry = admin.describe_configs([resource], request_timeout=TIMEOUT_SECONDS)[resource].result().get(name)
    return "" if entry is None else str(entry.value or "")
