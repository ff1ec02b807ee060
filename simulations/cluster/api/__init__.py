"""The HTTP API in a simulated cluster (`Options.api`): production routes and clients over in-memory connections."""
