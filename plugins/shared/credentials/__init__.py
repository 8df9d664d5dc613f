"""Credentials that expire and are fetched again: the output of a command, and the temporary keys of an AWS role.

    renewal      keeps a credential until it is due, and has its values masked
    commands     runs a command whose output is a secret
    aws          the keys of the host's identity or of a role; signs requests with them
    aws_process  the process in which botocore finds those keys

A plugin gets them only through its context. The node decides which plugin may; see `node.execution.host.grants`.
"""
