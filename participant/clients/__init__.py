"""`Client` and `BlockingClient`: they talk to agents from any process. A client hosts nothing and is no member."""
