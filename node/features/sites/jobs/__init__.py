"""The parts of sites that run in a worker of the main mesh.

receiver        the job "receive": writes what a site delivers to the real sink
rules           adds `_site` to a batch, and refuses what a site may not send
mirrors         counts the rows of a site in the mirrors that the receiver writes
stopped_tables  leaves out the table of a site that the sink refuses
spool           keeps the rest of a large transaction until its commit has arrived
pacing          shares a worker's event loop between the sites that deliver to it
"""
