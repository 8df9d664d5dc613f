"""The exceptions of the client. All of them can be pickled, so they can cross from a worker process to its parent."""

from collections.abc import Sequence
from typing import Any

from collect_node._plugin.faults import split_remedy
from collect_node.schema.copy import CopyResult
from collect_node.schema.losses import UNCONFIRMED, Loss, describe_losses
from collect_node.schema.results import RunResult
from collect_node.schema.tasks import Problem


class ClientError(Exception):
    """The base class of the exceptions for a failed request, run or copy. All of them can be pickled.

    Attributes:
        code: A short, stable word for the cause, to compare in a program.
        remedy: What to do about it, or `None` if that is not known. The message contains it too.

    """

    code: str = "error"
    remedy: str | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        """Restore the message and the attributes without `__init__`, whose arguments differ in each subclass."""
        return _restore_error, (type(self), self.args), self.__dict__


def _restore_error(kind: type[ClientError], args: tuple[Any, ...]) -> ClientError:
    error = kind.__new__(kind)
    error.args = args
    return error


class InvalidInput(ClientError, ValueError):
    """An argument, a task file or a setting of the client is invalid. Nothing was changed."""

    code = "invalid"


class ProblemError(ClientError):
    """The mesh has refused a request.

    Attributes:
        problem (Problem): The HTTP status, the reason, and each invalid field of the request.
        retry_after (float | None): The seconds after which a retry may succeed, or `None` if the node did not say.

    """

    def __init__(self, problem: Problem, *, retry_after: float | None = None) -> None:
        self.problem = problem
        self.retry_after = retry_after
        self.code = problem.type.rpartition(":")[2]
        self.remedy = next((item.remedy for item in problem.errors if item.remedy), None)
        text = problem.detail
        for item in problem.errors:
            if not text.endswith(item.message):  # the detail may quote it already
                text += f"\n{item.pointer or '/'}: {item.message}"
            if item.remedy:
                text += f"; {item.remedy}"
        super().__init__(text)


class Unconfirmed(ProblemError):
    """A request would destroy data, so nothing was changed. Repeat the call with `yes=True` to accept that.

    Attributes:
        losses (list[Loss]): What the request would destroy, with the tables and the numbers of rows.

    """

    def __init__(self, problem: Problem) -> None:
        super().__init__(problem)
        self.losses = problem.losses
        self.remedy = "pass yes=True to accept this"
        self.args = (f"{problem.detail}\nNothing was changed; {self.remedy}",)

    @classmethod
    def from_losses(cls, losses: list[Loss]) -> "Unconfirmed":
        """Internal. Build the error for losses that a node has found only after it accepted the request."""
        detail = describe_losses(losses)
        kind = "urn:collect-node:problem:unconfirmed"
        return cls(Problem(type=kind, title="Confirmation required", status=UNCONFIRMED, detail=detail, losses=losses))


class Unreachable(ClientError):
    """No node has answered a request. The message says why, and whether a change may have been carried out anyway.

    Attributes:
        urls (list[str]): The URLs of the nodes that were tried.
        timed_out (bool): Whether a node has accepted the connection, but did not answer in time.

    """

    code = "unreachable"

    def __init__(self, urls: Sequence[str], reason: str, *, timed_out: bool = False) -> None:
        super().__init__(f"no node answers at {', '.join(urls)}: {reason}")
        self.urls = list(urls)
        self.timed_out = timed_out


class RunFailed(ClientError):
    """A run has failed, was cancelled, or has rejected rows. With `check=False`, you get its result instead.

    Attributes:
        result (RunResult): The state and the counts of the run.

    """

    def __init__(self, result: RunResult) -> None:
        super().__init__(result.error)
        self.result = result
        self.code = result.code or result.state
        self.remedy = result.remedy


class WaitTimeout(ClientError, TimeoutError):
    """The time for a wait is up. Nothing is cancelled, so `client.wait(error.result.tasks)` continues the wait.

    Attributes:
        result (RunResult): The state and the counts of the run so far.

    """

    code = "timeout"

    def __init__(self, result: RunResult) -> None:
        states = [
            f"{task.name or task.id} is {task.state}" + (f" ({task.reason})" if task.reason else "")
            for task in result.tasks
        ]
        outage = f"; {result.outage}" if result.outage else ""
        super().__init__(f"the time is up, and {', '.join(states)}; nothing was cancelled{outage}")
        self.result = result


class CopyFailed(ClientError):
    """A call of `copy` or `read` has failed, or has rejected rows.

    Attributes:
        result (CopyResult): The error, and what was copied nevertheless.

    """

    def __init__(self, result: CopyResult) -> None:
        lines = [f"{table.name}: {table.error}" for table in result.tables if table.error]
        if result.error:
            lines = [result.error.message, *(line for line in lines if line not in result.error.message)]
        if result.dead_letters:
            lines.append(f"{result.dead_letters:,} rejected; {result.dead_letters_file} lists the rows and the reasons")
        super().__init__("\n".join(lines))
        self.result = result
        self.code = result.error.code if result.error else "dead-letters"
        fault = result.error.fault if result.error else None
        self.remedy = next(filter(None, (split_remedy(line, fault)[1] for line in lines)), None)


class NotInstalled(ClientError):
    """`copy` or `read` cannot find the command `collect`, which only the full package `collect-node` has."""

    code = "not-installed"
    remedy = (
        "in a clone of collect-node, run `pip uninstall collect-node-client && pip install .`, or install it in "
        "another environment and put its `collect` on PATH or pass executable=..."
    )

    def __init__(self, executable: str | None) -> None:
        problem = f"{executable} is not a program" if executable else "only collect-node-client is installed"
        super().__init__(f"copy() needs the package collect-node, but {problem}; {self.remedy}")
