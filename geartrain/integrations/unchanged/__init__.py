"""Gives the trainers of an unchanged script their integration under `geartrain run`; see `startup/sitecustomize.py`.

Each handler gets the library's own method first. Only a script's first training is the job. Later ones run as always.
These modules import their library only inside functions, since its release may lack what they need.
"""
