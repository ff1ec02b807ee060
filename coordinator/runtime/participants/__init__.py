"""Control connections to participants: outgoing commands, incoming reports, and request-response exchanges."""
