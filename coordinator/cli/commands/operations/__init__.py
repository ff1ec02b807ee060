"""Commands that run and monitor a cluster."""
