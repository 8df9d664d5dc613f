"""The commands for named connections, connectors and plugins."""
