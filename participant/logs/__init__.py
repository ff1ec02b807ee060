"""Formats and readers of a participant's logs. File I/O is in `participant.runtime.persistence.disk`."""
