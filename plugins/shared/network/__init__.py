"""How plugins reach other systems.

    net              decides which network addresses plugins may connect to
    policy           whose rights a process has, whether a user waits for it, and whether it lasts
    tunnel           opens connections through an SSH server
    tls              gives the TLS files of a connection to the drivers
    pools            closes the connection pools that the plugins of a process share
    endpoint_errors  says whether the source or the sink has failed
    refusals         recognises a receiver that refuses a message with the status 200
    apprise_process  sends one alert with Apprise, in a process of its own

May import only `collect_node`.
"""
