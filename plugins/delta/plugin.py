"""The source and the sink for Delta Lake tables."""

from collect_node.plugin.options import require_package
from plugins.delta.table import DeltaLakeTable
from plugins.files.stores.clouds import Azure
from plugins.lakes.sink import LakeSink
from plugins.lakes.source import LakeSource
from plugins.lakes.table import LakeOptions, LakeSinkOptions

SCHEMES = ("s3", "az", "abfs", "abfss")


class DeltaSourceOptions(LakeOptions, kw_only=True):
    azure: Azure | None = None
    schemes = SCHEMES

    def __post_init__(self) -> None:
        super().__post_init__()
        require_package("path", "deltalake", "delta")


class DeltaSinkOptions(LakeSinkOptions, kw_only=True):
    azure: Azure | None = None
    schemes = SCHEMES

    def __post_init__(self) -> None:
        super().__post_init__()
        require_package("path", "deltalake", "delta")


class DeltaSource(LakeSource[DeltaSourceOptions]):
    """A Delta Lake table, in a folder, on S3 or in Azure. Tested against deltalake, SeaweedFS and Azurite."""

    table_class = DeltaLakeTable


class DeltaSink(LakeSink[DeltaSinkOptions]):
    """A Delta Lake table, in a folder, on S3 or in Azure. Tested against deltalake, SeaweedFS and Azurite."""

    table_class = DeltaLakeTable
