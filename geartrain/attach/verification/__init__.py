"""The split test and the audit of a user's loop that is a node of an elastic job."""
