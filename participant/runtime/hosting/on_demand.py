"""Begins agents on demand at their first message, and lets them go with their shards."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.shard_notes import RENEWED

if TYPE_CHECKING:
    from collections.abc import Sequence

    from participant.agents.host import AgentHost
    from participant.agents.shard_notes import ShardNotes
    from participant.machine.events import ChangeShards
    from participant.runtime.driver import Driver
    from protocol.envelope import Envelope
    from protocol.epochs.manifest import AgentSnapshot
    from protocol.shards import Shards


class OnDemand:
    """The agents on demand of one participant."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    @property
    def shards(self) -> Shards:
        """The shards that are here."""
        return self._driver.machine.router.shards

    @property
    def notes(self) -> ShardNotes:
        """What these shards remember."""
        return self._driver.restorer.notes

    def begin(self, message: Envelope) -> AgentHost | None:
        """Wake or begin the target of a message. None: it is an answer or a probe, which nobody waits for."""
        driver, agent = self._driver, message.target
        if (host := driver.sleepers.wake(agent)) is not None or not message.version:
            return host
        host = driver.program.make(agent, new=True)
        # After a rollback another message may come first, and the steps of `on_start` must keep their tokens. So the
        # first message counts only where it has to tell this agent from an earlier one.
        host.start_fresh(driver.cluster_identity(), int.from_bytes(message.id) if self.notes.renewed(agent) else 0)
        host.has_done(self.notes.ledgers(agent))
        if driver.turn_log is not None:
            driver.turn_log.begun(host)
        driver.forgetting.pass_outputs(host)
        self.attach(host)
        return host

    def attach(self, host: AgentHost) -> None:
        """Let an agent of the shards here run. The outbox knows the outputs that it holds."""
        driver = self._driver
        host.state.logged = driver.turn_log is not None
        driver.hosts.append(host)
        if driver.steps is not None:
            driver.steps.places.add_host(host)
        driver.output_delivery.attach(host)
        driver.targets.add_host(host)
        driver.scheduler.add_hosts((host,))
        driver.failures.add_hosts((host,))
        driver.sleepers.watch()

    def replace(self, hosts: list[AgentHost], asleep: dict[str, AgentSnapshot]) -> None:
        """These agents were loaded, in place of all that were here."""
        self._driver.sleepers.halt()
        self._driver.forgetting.halt()
        self.add(hosts, asleep)

    def add(self, hosts: list[AgentHost], asleep: dict[str, AgentSnapshot]) -> None:
        """These agents were loaded, and are here from now on, too."""
        self._driver.sleepers.adopt(asleep.values())
        self._driver.forgetting.holders.update((host.id, host) for host in hosts if host.forgotten)

    def enter(self) -> None:
        """A topology begins. A replay may have left agents that were waking."""
        driver = self._driver
        driver.sleepers.enter()
        for host in driver.hosts:
            if host.stored is not None:
                driver.waker.add(host)

    def detach(self, hosts: Sequence[AgentHost]) -> None:
        """These agents are not here any more. None of them runs a turn."""
        driver, gone = self._driver, set(hosts)
        if len(hosts) == 1:
            driver.hosts.remove(hosts[0])
        elif hosts:
            driver.hosts[:] = [host for host in driver.hosts if host not in gone]
        driver.scheduler.remove_hosts(hosts)
        for host in hosts:
            if driver.steps is not None:
                driver.steps.places.remove_host(host)
            driver.output_delivery.detach(host)
            driver.targets.remove_host(host)
            driver.failures.remove_host(host)
            driver.waker.remove(host)
            driver.forgetting.holders.pop(host.id, None)

    def change(self, effect: ChangeShards) -> None:
        """A topology has changed the shards here."""
        driver = self._driver
        if driver.turn_log is not None:
            driver.turn_log.shards_changed(effect)
        if effect.gone:
            hosts = [host for host in driver.hosts if host.id in effect.gone]
            for agent in (*filter(effect.gone.__contains__, driver.sleepers.asleep), *(host.id for host in hosts)):
                driver.sleepers.remove(agent)
            self.detach(hosts)
            self.notes.drop(effect.gone)
            driver.release.done()
        self.notes.add(RENEWED, effect.renewed)
