"""Reads a Kafka topic. Cleancut assigns the partitions and keeps the offsets, so it joins no consumer group."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any, Literal

from cleancut.streams.base import Log, LogSource
from cleancut.streams.kafka_settings import KafkaSettings, checked_topic
from cleancut.streams.records import Route
from participant.sources import SourceHost
from protocol.errors import ConfigError


class KafkaSource(LogSource):
    """Reads the committed records of a topic. Each partition is a split. For the other arguments, see `LogSource`.

    Args:
        servers: ``host:port`` of one or more brokers.
        topic: The topic's name.
        config: Settings of librdkafka, such as those for TLS and SASL.
        lag_group: A consumer group to which the offsets are copied, only so that Kafka's tools show the lag. They are
            never read back, and a fork copies none.
    """

    def __init__(
        self,
        name: str,
        servers: str | Sequence[str],
        *,
        topic: str,
        route: Route,
        config: Mapping[str, Any] | None = None,
        start: Literal["earliest", "latest"] = "earliest",
        batch: bool = False,
        reroute: bool = False,
        in_fork: str = "",
        lag_group: str = "",
    ) -> None:
        self.topic = checked_topic(topic)
        if not isinstance(lag_group, str):
            raise ConfigError("lag_group", f"must be the name of a consumer group, got {lag_group!r}")
        self._lag_group = lag_group
        self._settings = KafkaSettings("KafkaSource", servers, config)
        if (config or {}).get("auto.offset.reset") in {"latest", "largest", "end"} and start != "latest":
            raise ConfigError("config", "auto.offset.reset has no effect: to skip old records, pass start='latest'")
        super().__init__(
            name,
            route=route,
            start=start,
            batch=batch,
            reroute=reroute,
            in_fork=in_fork,
            secrets=self._settings.secrets,
        )

    async def connect(self, host: SourceHost) -> Log:
        from cleancut.streams.kafka_log import KafkaLog

        return await asyncio.to_thread(KafkaLog, self._settings, self.name, self.topic, self._lag_group)
