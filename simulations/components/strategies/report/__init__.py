"""What people get of a comparison: a table, advice, a plot and a page."""
