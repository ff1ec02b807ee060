"""Network I/O: transports between participants, and the connection to the leader."""
