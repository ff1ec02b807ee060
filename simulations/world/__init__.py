"""The simulator's foundations: virtual time, random streams, the network, the replicated log and storage."""
