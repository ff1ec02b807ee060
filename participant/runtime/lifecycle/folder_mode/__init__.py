"""``Participant(folder=)``: settings read from a folder, and single-process programs with an embedded coordinator."""
