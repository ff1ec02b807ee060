"""The coordinators of ``Participant(database=)``: one thread in each worker, with the ledger in the rows of a database."""
