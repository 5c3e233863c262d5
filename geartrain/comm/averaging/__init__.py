"""Model averaging for local-update and decentralized strategies."""
