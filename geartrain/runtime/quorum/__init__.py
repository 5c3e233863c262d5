"""Hosts that train together on torchft's quorum, and go on when one of them dies, freezes, leaves or joins."""
