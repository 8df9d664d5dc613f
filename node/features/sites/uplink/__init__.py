"""What a node does as a site: it dials out to a main mesh, runs the tasks that it is assigned, and delivers them.

service      joins these parts
startup      the defaults of a site, and the check of its token
computer     tells whether the data directory is still on the same computer
state        what the site keeps on disk: its credential and its assignments
link         HTTPS requests to any node of the main mesh
agent        enrolls, fetches assignments and sends reports
assignments  what a site accepts of the tasks of its main mesh
tasks        turns assignments into local tasks
reports      describes a local task without the values of its records
buffer       the batches that wait for delivery
forwarder    delivers them
sending      sends them in one session
recovery     decides what to do when the sink is not where the buffer expects it
readings     sends the rows of a source to a comparison in the main mesh
"""
