"""`record_model_calls`: the requests that any framework makes to a model become steps, in its HTTP client."""
