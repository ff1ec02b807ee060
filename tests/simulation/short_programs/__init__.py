"""Runs every short program under every fault, and compares what it believes with the books of a bank outside.

`programs` and `faults` say what is enumerated, and `enumeration` combines them. `runner` runs one case on a cluster of
its own, with the `agents` and the `bank`, in `virtual_time`. The `oracle` names the outcome, and `tables` keeps it.
"""
