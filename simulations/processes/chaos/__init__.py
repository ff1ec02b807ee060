"""Chaos tests: real processes under seeded random failures.

``python -m simulations.chaos --seconds 120 --seed 1`` runs the demo's cluster: coordinators, participants and an
external bank. Every few seconds it kills or freezes a process, or starts a second one with the same name (a twin). At
the end it checks the bank's own ledger, the sums in every committed cut, and all manifests offline, rather than
trusting the cluster's own health report.

With ``--hosts``, each process gets its own network namespace (`network.py`), and the network fails (`hosts.py`).
With ``--log postgres`` as well, hosts are lost permanently while clients call their agents (`fleet.py`).
With ``--routine`` there are only routine operations, and none may need an operator (`routine/`).
With ``--histories``, Porcupine checks what clients observe under one fault at a time (`histories/`).
"""

SECONDS = 120.0
"""Default length of a run, also in CI."""
