"""Detects hung runs, identifies the rank responsible and aborts them.

heartbeat      each rank reports its main thread's state twice a second
liveness       decides whether a thread is making progress
tcp_counters   byte counts of a rank's sockets
watchdog       reads the heartbeats in the parent and decides when to abort
hang_diagnosis picks the rank to blame and describes every rank's state
"""
