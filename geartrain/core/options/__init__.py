"""The types of strategy options, and their text form."""
