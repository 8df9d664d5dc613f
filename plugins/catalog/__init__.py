"""Finds plugins, and tells the node what they can do.

registry      finds the installed plugins by kind and name
entry_points  reads the entry points of the installed packages
versions      orders the versions of a plugin
extras        the optional libraries, and which of them are installed
traits        what the node knows about a built-in plugin without importing it
outlines      describes an outside plugin to the nodes that lack it
maturity      marks each plugin and platform as stable, beta or experimental
capabilities  the capabilities that only built-in plugins have
"""
