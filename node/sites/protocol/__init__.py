"""The messages and calls of sites.

site_tokens    the token with which a site joins, and its later credential
traits         what a site is told about a sink
deliveries     the messages with which a site delivers its buffer to the receiver
source_calls   the messages with which a comparison in the main mesh reads the source of a site
buffer_calls   the calls of a site's sink to its node, which keeps the buffer
service_calls  the calls with which the other services of the main mesh ask about sites
"""
