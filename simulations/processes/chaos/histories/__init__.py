"""Records what clients observe while one fault hits a `database=` fleet, and checks that it stays true (P24)."""
