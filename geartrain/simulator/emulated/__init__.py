"""The emulated engine: processes in network namespaces on one machine, joined by shaped links."""

from geartrain.common.os_features import require_network_namespaces

require_network_namespaces()
