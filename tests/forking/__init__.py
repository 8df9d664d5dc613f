"""Starts the commands, nodes and workers of the tests as forks of a process that has already imported the product.

Imports take most of the CPU time of a short process. With `pytest --fork`, which the Makefile passes, each test process
has a fork server, as in `multiprocessing`. Tests still use `subprocess`. They get a child of their own, with the given
arguments, environment, folder and descriptors, which they can signal and wait for.

    client      decides which calls of `subprocess.Popen` a fork can serve, and requests it
    server      imports the product, and turns each fork into the requested program
    plugin      the option `--fork` and the marker `real_start`

A program still has a real start if it runs behind a shell or another wrapper, or in another namespace, if a variable
such as PYTHONPATH would change its start, or if the test has the marker `real_start`. Use the marker to test imports,
memory or the start itself.

Forks share their modules and their hash seed, which could hide a fault, so the nightly run uses none.
"""
