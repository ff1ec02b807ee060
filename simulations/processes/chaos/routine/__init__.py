"""A run with ``--routine``: real workers and PostgreSQL on loopback, under load, with only routine operations (P16)."""
