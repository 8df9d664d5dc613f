"""The messages and calls of sites.

site_tokens   the token with which a site joins, and its later credential
site_versions which versions of a site the main mesh serves
traits        what a site is told about a sink
source_calls  the messages with which a comparison in the main mesh reads the source of a site
"""
