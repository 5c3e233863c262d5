"""The optimizer step, and what strategies need to know about an optimizer."""
