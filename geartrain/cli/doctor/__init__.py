"""`geartrain doctor`: checks whether the machines of a launch can train together.

machine_info  collects each machine's configuration
connectivity  tests reachability and bandwidth
problems      turns the results into error descriptions
cluster_file  measures the machines and describes them as a cluster
doctor        runs all checks on all machines
report        holds and shows their results
"""
