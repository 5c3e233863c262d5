"""Self-contained HTML reports of saved runs, and the charts and templates that all results share."""
