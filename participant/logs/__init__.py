"""Format and reading of the logs on a participant's own disk. Pure; `participant.runtime.persistence.disk` has the files."""
