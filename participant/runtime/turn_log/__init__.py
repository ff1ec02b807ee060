"""The log of turns of ``durability="turn"``, and the own checkpoints that keep its replay short."""
