"""``Participant(database=)``: the settings that a URL stands for, and a worker's way to the leader."""
