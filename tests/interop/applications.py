"""What `check_applications` needs of an application."""

import abc
import contextlib
import json
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, ClassVar

from tests.support.waiting import block_until


class Application(abc.ABC):
    """A real application, which keeps its files in `folder`. Each `url` is a database, or an SQLite file."""

    answers: ClassVar[Sequence[str]] = ()
    """Patterns for the options that the plan asks for, such as "--exclude search*". Any other is a needless stop."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    @abc.abstractmethod
    def create_schema(self, url: str) -> None:
        """Let the application prepare an empty database."""

    @abc.abstractmethod
    def write(self, url: str, label: str) -> None:
        """Start the application, and store several kinds of things that have this text."""

    @abc.abstractmethod
    def read(self, url: str) -> set[str]:
        """Start the application, and return the labels that it shows."""

    def finish_move(self, url: str) -> None:  # noqa: B027 -- most have no such step
        """Take the application's own step after a migration, which the guide names."""


class JsonApi:
    """A client of an application's HTTP API."""

    def __init__(self, url: str, authorization: str = "") -> None:
        self.url = url
        self._headers = {"Authorization": authorization} if authorization else {}

    def call(self, method: str, path: str, **body: object) -> Any:
        data = None if method == "GET" else json.dumps(body).encode()
        headers = {"Content-Type": "application/json", **self._headers}
        request = urllib.request.Request(self.url + path, data, headers, method=method)
        try:
            with urllib.request.urlopen(request, timeout=120) as response:
                return json.loads(response.read() or "null")
        except urllib.error.HTTPError as error:
            with error:
                raise AssertionError(f"{method} {path}: {error.code} {error.read()[:300]!r}") from None


@contextlib.contextmanager
def serve(command: Sequence[str | Path], url: str, log: Path) -> Iterator[None]:
    """Run a server during the block, which begins when `url` answers."""

    def is_answering() -> bool:
        assert process.poll() is None, f"the application does not start: {log.read_text()[-3000:]}"
        with contextlib.suppress(OSError):
            JsonApi(url).call("GET", "")
            return True
        return False

    with (
        log.open("w") as output,
        subprocess.Popen(command, cwd=log.parent, stdin=subprocess.DEVNULL, stdout=output, stderr=output) as process,
    ):
        try:
            block_until(is_answering, log.read_text, every=0.5)
            yield
        finally:
            process.terminate()
