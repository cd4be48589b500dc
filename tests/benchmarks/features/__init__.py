"""The benchmark of every command of ikadactl and every route that the GUI calls.

table        The rows: what runs, in which setup, and with which target
coverage     The commands and routes that need a row, and why some have none
feature      What a row consists of
answers      Tells whether an answer is complete
files        The company's files, and the names that the rows refer to
setups       The control planes that the rows ask, and their filled stores
kuma         A stock kuma-cp with the same company
adoption     The reports of sidecars whose services are being adopted
admin_ports  The admin ports of simulated proxies
load         The CPU time and memory of the servers
measurement  Runs one row, and reads its costs
schedule     Groups the rows that share a start, and runs each group in a sandbox
report       Compares the costs with the targets
"""
