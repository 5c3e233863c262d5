"""Compare strategies: run a grid on one engine and report a table, JSON and a written verdict."""
