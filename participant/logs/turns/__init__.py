"""The turn log: a write-ahead log of the results of turns, so that recovery runs no handlers.

`records` defines the records, `writer` creates them, and `replay` applies them to agents. File I/O is in
`participant.runtime.persistence.disk.log`.
"""
