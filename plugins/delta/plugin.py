"""The source and the sink for Delta Lake tables."""

from plugins.delta.table import DeltaLakeTable
from plugins.files.stores.clouds import Azure
from plugins.lakes.sink import LakeSink
from plugins.lakes.source import LakeSource
from plugins.lakes.table import LakeSinkOptions, LakeSourceOptions

SCHEMES = ("s3", "az", "abfs", "abfss")
REQUIREMENT = ("deltalake", "delta")


class DeltaSourceOptions(LakeSourceOptions, kw_only=True):
    azure: Azure | None = None
    schemes = SCHEMES
    requirement = REQUIREMENT


class DeltaSinkOptions(LakeSinkOptions, kw_only=True):
    azure: Azure | None = None
    schemes = SCHEMES
    requirement = REQUIREMENT


class DeltaSource(LakeSource[DeltaSourceOptions]):
    """Delta Lake tables, in a folder, on S3 or in Azure."""

    defining_options = frozenset({"path", "s3", "stream", "azure"})
    table_class = DeltaLakeTable


class DeltaSink(LakeSink[DeltaSinkOptions]):
    """Delta Lake tables, in a folder, on S3 or in Azure."""

    defining_options = frozenset({"path", "s3", "partition", "types", "on_delete", "azure"})
    table_class = DeltaLakeTable
