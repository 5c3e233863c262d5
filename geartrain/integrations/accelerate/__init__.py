"""Shares the loop of an unchanged Accelerate script under `geartrain run`.

script.py         replaces Accelerate's methods, and decides for each pass over a loader who gives the batches
first_steps.py    the first two steps run as always, and show the loader, the optimizer and the accumulation
shared_loop.py    the job then continues that epoch
loop_frame.py     what the script's loop counts by itself
logs.py           makes the values of `accelerator.log` cover all nodes
"""
