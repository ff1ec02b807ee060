"""Reads a Kafka topic. Cleancut assigns the partitions and keeps the offsets, so no consumer group is involved."""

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
    ) -> None:
        self.topic = checked_topic(topic)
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
        from cleancut.streams.kafka_log import KafkaLog, is_compacted

        # After compaction a second read would form other batches, whose steps and outputs would count as new.
        if self.batch and not self.reroute and await asyncio.to_thread(is_compacted, self._settings, self.topic):
            raise ConfigError(
                "batch",
                f"topic {self.topic} is compacted, so a restore could repeat side effects. "
                "Remove batch=True, or add reroute=True if the agents only compute state",
            )
        return await asyncio.to_thread(KafkaLog, self._settings, self.name, self.topic)
