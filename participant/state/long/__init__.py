"""Long lists and dicts in a `value`: a turn encodes and logs only what is around its changes. Pure."""
