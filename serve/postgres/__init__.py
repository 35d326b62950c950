"""Keeps a lost client, a silent server or a failover of PostgreSQL from blocking the endpoint.

limits        the time limits
transactions  makes the server end the transactions of a lost client
connections   makes the client give up on a silent server or a standby; only this module needs psycopg
"""
