"""Completes an address with what the user of a command has on this host: passwords, keys and named connections.

local_connections  the user's own connections, and the connections of local nodes
passwords          the user's passwords and defaults for a URL
ssh                the key and the checked host key of an SSH tunnel or an SFTP server
"""
