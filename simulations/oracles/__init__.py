"""The judges: one file for each kind of invariant. They compare the product's state with the ghost log."""
