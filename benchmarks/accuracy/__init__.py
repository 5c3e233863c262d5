"""How closely predictions, simulation and emulation match measurements."""
