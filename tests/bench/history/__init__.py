"""What a long history of ended tasks costs real nodes. `make bench ONLY=history` runs it.

__main__   the parts, and the command line
tasks      builds and submits the tasks, and waits until they are archived
generator  multiplies a few real tasks into a long history
aged       lists, starts and returns with that history
join       the memory of the nodes while another one joins
usage      reads the memory and the disk space of a node, and the size of the receipts
footprint  what an ended task leaves behind
soak       a million real tasks on three nodes; a program of its own
plot       draws the samples of that run
"""
