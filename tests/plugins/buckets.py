"""A bucket on SeaweedFS, empty at the start of each test."""

import pytest

from plugins.files.stores.bucket import S3, Bucket
from plugins.files.stores.bucket_store import BucketStore
from tests.servers import open_bucket


class Files:
    """The bucket `files`. `access`: the options of a plugin."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.access = S3(endpoint=url, access_key="me", secret_key="secret")
        self._objects = open_bucket(url)
        self._objects.delete([meta["path"] for meta in self._objects.list().collect()])

    def put(self, path: str, data: bytes) -> None:
        self._objects.put(path, data)

    def open_store(self, folder: str) -> BucketStore:
        return BucketStore(Bucket(f"s3://files/{folder}", self.access, ""))


@pytest.fixture
def bucket(s3: str) -> Files:
    return Files(s3)
