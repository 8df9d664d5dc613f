"""Decides where a task can run, by its region, its local paths, its plugins and its addresses.

home_region  chooses the region of a new task
roots        finds the folders that a task uses
local_paths  finds the hosts of these folders, and decides whether an edit moves them
path_index   knows which tasks on this node name a path
home_node    chooses the host of a new task, and warns of a path that is on two hosts
plugin_node  forwards a request to a node that has the plugins of its task
addresses    warns of a host that no node may reach
"""
