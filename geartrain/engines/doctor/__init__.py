"""`geartrain doctor`: can the machines of a launch train together, and if not, what is wrong?

machine      what each machine says of itself
wires        who reaches whom, and how fast
problems     what is wrong, in words
examination  all of it, by all machines at once
"""
