"""The public package: the client, the shapes of the API and the plugin contract."""
