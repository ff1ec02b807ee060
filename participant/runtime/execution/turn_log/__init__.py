"""The turn log: the write-ahead log behind ``durability="turn"``."""
