"""The write-ahead log of turns. It records what turns did, so a replay runs no user code.

`records` defines the records, `writer` makes them, and `replay` applies them to agents. All of this is pure; the files
are written by `participant.runtime.persistence.disk.log`.
"""
