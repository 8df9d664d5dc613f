"""Data that each release has written with its own code, and the tests in which this version continues it.

archives/       one archive for each release. They are never edited or written again
contents        what an archive holds, and the source tables that its tasks read
record          `make old-data`: lets a release write its archive
test_old_data   unpacks each archive, continues every store in it, and finds each row once
"""
