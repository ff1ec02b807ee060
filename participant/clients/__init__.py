"""`Client` and `BlockingClient` call agents from any process, without hosting agents or joining the cluster."""
