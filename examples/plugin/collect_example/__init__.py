"""An example of a plugin package: the source `dates` and the transform `pick`."""
