"""Short scenarios run after a cluster simulation, for code whose bugs a full cluster would mask or rarely hit."""
