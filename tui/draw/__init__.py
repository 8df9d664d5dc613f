"""Draws the screens of `collect top` as lines of an exact size. Pure.

frame     the whole screen: the header, the body and the bottom line
header    the tabs, the verdict and the age of the data
overview  the first screen, and which panels it has at which size
graphs, mesh, work, attention   its panels
details   the screens of one node, task or batch, and the pages
scene     what all panels are drawn from
"""
