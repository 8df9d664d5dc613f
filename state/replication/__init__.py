"""Keeps the replicas of a slot equal, and reports when a write is safe.

    replicator   writes facts, sends them to the other replicas, and applies what they send
    antientropy  compares replicas by digests, and decides how often
    lag          tracks how far this node lags behind, and whether it has caught up after losing contact
    copies       tracks which nodes hold a durable copy of a slot
    messages     what replicas send to each other, and what the driver must do

All of it is pure: events and a time go in, effects come out. It may import what `state` may import, except
`state.storage`.
"""
