"""The documentation is true, and every example is run. `test_stock.py` says which test runs which kind of example."""
