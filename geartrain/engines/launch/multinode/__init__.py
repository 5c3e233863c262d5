"""Runs one command across all processes and nodes of an external launch.

The first process runs the command and acts as coordinator. Every process, including the first, is a slot: on request it
starts ranks as child processes, with the devices and limits its launcher gave it, and forwards their files and output.
"""
