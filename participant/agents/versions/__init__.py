"""Messages between workers that run different versions of the application, as during a rolling deploy."""
