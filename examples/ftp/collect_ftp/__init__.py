"""An example of a plugin package: the source `ftp`, which reads CSV files from an FTP server."""
