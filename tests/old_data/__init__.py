"""Data that earlier releases have stored, and the tests in which this version continues it.

archives/       one archive for each release, and in `forms` those of single forms. None is edited or written again
contents        what an archive holds, and the source tables that its tasks read
record          `make old-data`: lets a release write an archive
test_old_data   unpacks each archive, continues every store in it, and finds each row once

The other tests cover the forms that no archive has. They spell a form out, or remove the newer fields from fresh data.
"""
