"""State and services shared by all runtime components: the roster, the program, the lease, alerts and events."""
