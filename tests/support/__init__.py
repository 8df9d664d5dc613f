"""Code that tests of several folders share: real servers, free ports, waiting, seeds, and the setup of pytest."""
