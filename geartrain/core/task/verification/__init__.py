"""The split test and the audit, which show that shared work gives the gradient of one machine."""
