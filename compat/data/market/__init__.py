"""A fixture for exact replay, decisions of operators, sagas and totals."""
