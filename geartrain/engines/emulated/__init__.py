"""The emulated engine: processes in network namespaces on one host, joined by shaped links."""
