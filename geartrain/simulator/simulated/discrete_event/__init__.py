"""The discrete-event scheduler and the network model of the simulator."""
