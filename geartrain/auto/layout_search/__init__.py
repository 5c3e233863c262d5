"""The layout search of `auto`, and the base of the papers' searches, such as OSDP and Galvatron."""
