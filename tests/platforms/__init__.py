"""Checks the commands on other systems than Linux.

    commands    the checks, as a program that needs only an installation of the product
    macos/      on PYTHONPATH, it takes away what macOS lacks
    test_macos  runs the checks that way

`tests/interop/check_windows.py` runs them under Wine, and the hosted workflow on the real systems.
"""
