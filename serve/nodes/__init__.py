"""Chooses the nodes of the endpoint's processes, and checks each node before a process works there.

`placement` keeps the API off GPU nodes. `checks` compares a node's models, storage and database with the others'.
`admission` decides which process is the reference, and holds the others back until they pass. The processes exchange
their results through `registry`, and `deployments` puts the check in front of a deployment's constructor.
"""
