"""Published figures of papers, a TOML file each, and the formulas that were written for one paper alone."""
