"""``Participant(database=)``: workers that share a PostgreSQL database and elect their own leader."""
