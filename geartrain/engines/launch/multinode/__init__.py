"""One command over all processes of a launch, on as many machines as it has.

The first process does what was asked for. The others are slots: each waits for orders, starts ranks as processes of its
own, with the devices and limits that its launcher gave it, and hands on what they leave and print. The first process is
a slot, too.

assignment     which rank runs in which slot, on which device
slot           a slot's side
coordinator    the first process's side
command        joins both
"""
