"""The rules for messages that leave or arrive while a turn runs, as those of a workflow do. No I/O."""
