"""Code that tests of several folders share: servers, nodes, sample data, waiting, and the setup of pytest."""
