"""The strategy `auto`, which chooses another one for the job and the machines."""
