"""The leading coordinator's state machines for membership, leases, epochs and rollbacks. They do no I/O."""
