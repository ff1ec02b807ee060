"""Incremental encoding of long lists and dicts in `value` fields, so that a turn pays only for what it changes."""
