"""A fixture for final errors, deadlines, retries and children of workflows."""
