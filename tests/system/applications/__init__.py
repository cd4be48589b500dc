"""Checks that applications behave in the mesh as they do without it. The suite needs root.

    mesh           A mesh from `ikada-cp init`, with client and server machines
    policies       The policies that both tests change
    peers          The TCP, gRPC and WebSocket applications of `test_open_connections.py`
    messages       The unusual HTTP messages of `test_limits.py`

`test_clients.py` checks that a server sees and separates its clients as it does without a mesh.

`test_three_ways.py` has these parts:

    servers        Servers that hand each call to the test, and a name server
    conversations  What the two applications of a connection do and see
    differences    The differences that the manual lists
    seeds          The services, changes and connections of one seed
    group          Seeds that share a mesh
    faults         What happens to whole machines
"""
