"""Holds back writes to a PostgreSQL table, and kills the worker processes of a node."""

import contextlib
import signal

import psutil

from tests.scenarios.mesh import Node

HOLD = """
CREATE FUNCTION hold() RETURNS trigger AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL; END'
LANGUAGE plpgsql"""
HOLD_COMMITS = """
CREATE CONSTRAINT TRIGGER hold AFTER INSERT OR UPDATE ON _collect._collect_identities DEFERRABLE INITIALLY DEFERRED
FOR EACH ROW EXECUTE FUNCTION hold()"""


def kill_workers(node: Node) -> None:
    for worker in psutil.Process(node.pid).children():
        with contextlib.suppress(psutil.NoSuchProcess):
            worker.send_signal(signal.SIGKILL)
