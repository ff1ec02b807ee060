"""How values that msgpack and JSON do not know are written: arrays, times with zones, exact numbers, pickles."""
