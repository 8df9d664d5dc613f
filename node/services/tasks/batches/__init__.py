"""Batches of tasks: their progress, and what waits for their end.

progress     reports the progress of batches, and answers when one has ended
after_batch  reads the batches that `after_batch` names
retention    keeps the ended tasks of a batch until the batch has ended
pauses       warns a submit that its batch is paused
"""
