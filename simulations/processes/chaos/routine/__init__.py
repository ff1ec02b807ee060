"""The ``--routine`` run: real workers and PostgreSQL under load, where no routine operation may need an operator."""
