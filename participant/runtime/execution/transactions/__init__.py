"""Steps that write to the application's own database, and commit their record together with its rows."""
