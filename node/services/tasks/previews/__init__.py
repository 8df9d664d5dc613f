"""Says what a request would do, and does none of it.

submits  says what a submit would do, and reads the first records of a task
edits    says what a new spec would do
"""
