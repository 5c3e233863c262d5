"""The layout search of `plan` and `auto`, and the base of the papers' searches, such as OSDP and Galvatron."""
