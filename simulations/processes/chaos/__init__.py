"""Chaos tests: real processes under failures that a seed draws.

``python -m simulations.chaos --seconds 120 --seed 1`` runs the demo's cluster (coordinators, participants, a bank outside). Every few
seconds it kills or freezes a process, or starts a second one with the same name (a twin). At the end it checks the bank's own
ledger, the sums in every committed cut, and all manifests offline. It never asks the cluster whether all is well.

With ``--hosts`` each process has a host of its own (`network.py`), and the failures are those of the network (`hosts.py`).
With ``--log postgres`` as well, hosts vanish for good while clients call their agents (`fleet.py`).
With ``--routine`` there are only routine operations, and none may need an operator (`routine/`).
"""

SECONDS = 120.0
"""Default length of a run, also in CI."""
