"""Shows and changes the settings of the mesh. `node.runtime.settings` holds their values for all services.

Each service declares its own keys, so there is no single struct of all settings.
"""
