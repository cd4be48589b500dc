"""The storms of the scale benchmark: many proxies connect at once to nodes with little CPU time.

__main__  The options, and a sandbox for the programs of each release
faults    The five storms
watch     What is measured during a storm
results   The rows, and when one has failed
returns   The nodes' CPU time for a new proxy, and for one that returns
mesh      The simulated proxies, and what is restored between two storms
cluster   The nodes, which of them serve, and writes
sidecars  The real sidecars, their calls and their denials
quota     A cgroup for each node
"""
