"""A module path that pickled state may contain. Steps run in `participant.runtime.execution.steps`."""
