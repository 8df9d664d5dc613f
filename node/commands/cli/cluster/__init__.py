"""The commands that operate a mesh: nodes, settings, resources, alerts, verification, retention and backups."""
