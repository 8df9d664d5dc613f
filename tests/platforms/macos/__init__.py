"""Put this folder on PYTHONPATH to imitate macOS on Linux."""
