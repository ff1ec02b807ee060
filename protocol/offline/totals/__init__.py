"""Reads what an epoch holds of a quantity, without users' code. ``docs/design/snapshots.md`` explains the rules.

`shares` reads one agent, `pages` reads all of them for a client, and `movements` decides which messages count.
"""
