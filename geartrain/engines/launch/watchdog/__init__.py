"""Finds real runs in which no rank makes progress any more, says which rank is the cause, and ends them.

heartbeat      each rank writes twice a second what its main thread does, as `geartrain.engines.launch.watchdog.liveness` judges it
connections    bytes that a rank's sockets have moved
watchdog       the parent's side: reads the heartbeats and decides
verdict        names the rank to blame, and says for each rank what it does
"""
