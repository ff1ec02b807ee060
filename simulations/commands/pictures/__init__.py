"""Space-time diagrams of runs: the recorder, the choice of what is shown, and the drawing."""
