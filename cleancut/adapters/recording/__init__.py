"""Implements `record_model_calls`, which records any framework's model requests as steps in its HTTP client."""
