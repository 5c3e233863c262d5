"""Code shared by the strategies that search for a parallel layout: OSDP, PaRO, Galvatron and DT-FM."""
