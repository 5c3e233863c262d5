"""Run several training strategies and compare them in a table, in JSON and in a written summary."""
