"""A real FTP server on this host, which serves a temporary folder."""

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from collect_ftp.server import FtpOptions
from pyftpdlib.authorizers import DummyAuthorizer
from pyftpdlib.handlers import FTPHandler
from pyftpdlib.ioloop import IOLoop
from pyftpdlib.servers import FTPServer


@pytest.fixture
def options(tmp_path: Path) -> Iterator[FtpOptions]:
    """Serve `tmp_path`, and yield the options that read it."""

    class Handler(FTPHandler):
        authorizer = DummyAuthorizer()
        auth_failed_timeout = 0

    Handler.authorizer.add_user("reader", "open sesame", str(tmp_path))
    server = FTPServer(("127.0.0.1", 0), Handler, ioloop=IOLoop())
    has_ended = threading.Event()

    def serve() -> None:
        while not has_ended.is_set():
            server.serve_forever(timeout=0.01, blocking=False)
        server.close_all()

    thread = threading.Thread(target=serve)
    thread.start()
    yield FtpOptions(host="127.0.0.1", port=server.address[1], user="reader", password="open sesame", min_age=0)
    has_ended.set()
    thread.join()
