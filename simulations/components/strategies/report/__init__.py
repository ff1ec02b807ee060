"""Reports of a strategy comparison: tables, advice, a plot and an HTML page."""
