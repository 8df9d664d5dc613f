"""Programs and long checks that a `make` target runs by name. `make test` collects nothing from this folder."""
