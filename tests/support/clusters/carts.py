"""A coordinator and processes of `cart_worker.py`, with turn logs."""

import sys

from cleancut import BlockingClient, Say
from tests.support.clusters.cli_cluster import CliCluster
from tests.support.waiting import block_until

TAKEOVER_SECONDS = 8


class Carts(CliCluster):
    """The cluster. Its coordinator is ``c1``, and a worker named ``web`` has no agents."""

    def __init__(self, folder):
        super().__init__(folder, 1, "--durability", "turn")
        with (folder / "c1.toml").open("a") as settings:  # its last table is [policy]
            settings.write(f'takeover_after_ms = "{TAKEOVER_SECONDS}s"\n')
        self.start("c1")

    def start_worker(self, name, **settings):
        """Start a worker, without waiting for it to join."""
        settings = {"id": name, "folder": self.folder, "local": self.folder / "local", **settings}
        arguments = [f"{setting}={given}" for setting, given in settings.items()]
        self.run(name, [sys.executable, "-m", "tests.support.programs.cart_worker", *arguments], until="starting")

    def hosts(self):
        """The ids of the workers that have shards."""
        return {row["id"] for row in self.document("participants")["participants"] if row["shards"]}

    def wait_for_hosts(self, *names):
        """Wait until exactly these workers have shards."""
        block_until(lambda: self.hosts() == set(names), seconds=60)

    def order(self):
        """Order once at each of twelve carts, and return the numbers of orders that they have counted."""
        with BlockingClient(folder=str(self.folder)) as client:
            return {client.call(f"cart/{number}", Say("tea"), timeout=60) for number in range(12)}
