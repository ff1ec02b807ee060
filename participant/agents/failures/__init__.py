"""What happens to a message whose handler raised: policies, retries and dead letters. Pure."""
