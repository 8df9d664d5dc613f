"""Fuzz tests: bytes, updates, facts, events and files that no correct node or user produces.

`targets` wraps each decoder and parser as a function of bytes. The tests run a short, deterministic sample. `make fuzz`
runs everything: `campaign` sends hostile updates through the acceptance path (pre-pass, document, ledger, joins, folds)
in child processes, and `guided` runs atheris on each target. `test_convergence` and `test_membership` are state
machines: ledgers under any delivery order (I10, I11), and membership against a reference model (I14).

Properties: only the documented error is raised; a refusal changes nothing; a document that accepted an update can be
encoded, synced and extended; replaying the log gives the same content. Inputs slower than 50 ms are reported, but do
not fail.
"""
