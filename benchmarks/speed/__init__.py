"""The speed of geartrain itself."""
