"""What happens to a message whose handler raised: policies, retries and dead letters. No I/O."""
