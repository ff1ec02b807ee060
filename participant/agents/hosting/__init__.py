"""A hosted agent: its mailbox, and one turn at a time."""
