"""Models and optimizers that another library has wrapped, or that a strategy must see as one."""
