"""Loading, migrating and deleting the saved state of an agent."""
