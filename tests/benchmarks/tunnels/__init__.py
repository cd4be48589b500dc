"""The benchmark of the tunnels to a closed ingress.

__main__    The options, and a sandbox for each group of parts
sites       The network namespaces, and the links between them
delay_line  The delay of a link
proxies     Sidecars and ingresses in a site, and their processes
web         The application, and calls to it
ssh         `ssh -R` with its own server
paths       The zones, and the paths from a client to a server in each
comparison  Throughput, requests and new connections on those paths
crowd       One open ingress with many closed zones
scale       What that ingress needs for its zones and connections
refusals    What it does with strangers
stranger    A client that is no closed ingress
memory_cap  The cgroup of that ingress
report      Tables and goals
"""
