"""A Raft group of one coordinator, inside the process of the test."""

from typing import Self

from coordinator.runtime.raft import RaftConfig, RaftGroup
from tests.integration.raft_process import Ledger
from tests.support.waiting import until


class Running:
    """A `RaftGroup` of one coordinator with a ledger, and what it told its service."""

    def __init__(self, config: RaftConfig) -> None:
        self.ledger = Ledger()
        self.told: list[tuple[str, ...]] = []
        self.fatal: list[BaseException] = []
        self.group = RaftGroup(
            config,
            self.ledger.apply,
            self.ledger.snapshot,
            self.ledger.restore,
            lambda command, result: self.told.append((command, result)),
            on_restored=lambda state: self.told.append((state,)),
            on_fatal=self.fatal.append,
        )

    async def __aenter__(self) -> Self:
        await self.group.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.group.stop()

    async def wait_leading(self) -> None:
        async def leads() -> bool:
            return self.group.is_leader

        await until(leads)

    async def wait_refused(self, reason: str) -> None:
        """Until a connection was refused for that reason."""

        async def refused() -> bool:
            return reason in "; ".join(self.group.status()["refused_connections"]).lower()

        reason = reason.lower()
        await until(refused, seconds=5)
