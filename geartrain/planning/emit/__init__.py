"""Config files and launch scripts that run a plan in geartrain or in another training framework."""
