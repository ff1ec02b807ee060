"""What all parts of a driver may use: the core, the roster, the program, the lease, alerts and events."""
