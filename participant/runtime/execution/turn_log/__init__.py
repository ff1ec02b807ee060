"""The log of turns of ``durability="turn"``."""
