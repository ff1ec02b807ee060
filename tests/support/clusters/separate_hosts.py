"""Checks that workers on separate hosts find each other without address settings, and survive a network partition.

``python -m tests.support.clusters.separate_hosts FOLDER`` needs root. The workers and PostgreSQL are real; hosts are
network namespaces. Nothing in these namespaces has a route to the machine's own network.
"""

import sys
from contextlib import closing
from pathlib import Path

from simulations.processes.chaos.network import ROUTER, Network
from tests.support.clusters.workers import SHORT_SILENCE, Workers
from tests.support.programs.worker_program import Add, Pass
from tests.support.servers import databases
from tests.support.waiting import block_until


def main(folder):
    network = Network(["a", "b", "c"])
    with databases.postgresql_server() as server:
        server.crash()
        (server.data / "pg_hba.conf").write_text("host all all all trust\nlocal all all trust\n")
        server.start("-h", f"127.0.0.1,{ROUTER}", "-k", str(server.data))
        with closing(Workers(f"postgresql://postgres@{ROUTER}:{server.port}/postgres", folder)) as workers:
            # The first one reaches the server as through a proxy in its own pod.
            beside = f"host={server.data} port={server.port} user=postgres"
            (first,) = workers.start(before=network.on("a"), database=beside, env=SHORT_SILENCE)
            others = [
                *workers.start(before=network.on("b")),
                *workers.start(before=network.on("c"), http="0.0.0.0:7400"),
            ]
            for worker, address in zip(workers.all, network.addresses.values(), strict=True):
                assert worker.address.startswith(f"ws://{address}:"), worker.address
            workers.wait_spread(workers.all)
            agents = [workers.agent_at(member) for member in workers.all]
            assert first.call(agents[1], Pass("hello", agents[2])) == "hello"
            assert [others[0].call(agent, Add()) for agent in agents] == [1, 1, 1]
            assert workers.api("/v1/status", at=f"https://{network.addresses['c']}:7400")["cluster"] == "cleancut"

            # Partition the leader from the other workers. It still reaches the database.
            hosts = dict(zip(workers.all, network.addresses, strict=True))
            network.cut([hosts.pop(workers.leader(workers.all))], list(hosts.values()))
            assert [next(iter(hosts)).call(agent, Add()) for agent in agents] == [2, 2, 2]
            block_until(lambda: workers.api("/v1/status")["alerts"]["totals"]["not-joined"] == 1)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
