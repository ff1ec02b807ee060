"""Small programs that benchmarks start and kill. They import only what a user's program would."""
