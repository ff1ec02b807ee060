"""The effect ledger: the durable record of steps and questions. It is never rolled back.

`entries` defines its records, `ledger` its rules, and `backend` the storage interface. No I/O: the backends that use
files and servers are in `participant.runtime`.
"""
