"""Commands that back up, recover and move a cluster's data."""
