"""The source and the sink for Iceberg tables."""

from collections.abc import Iterable, Iterator, Sequence

from collect_node.plugin.hosts import find_addresses
from collect_node.plugin.options import OptionProblem, PluginUsage, require_package
from plugins.files.stores.address import list_hosts, list_paths
from plugins.iceberg.options import IcebergCatalog
from plugins.iceberg.table import IcebergTable
from plugins.lakes.sink import LakeSink
from plugins.lakes.source import LakeSource
from plugins.lakes.table import LakeOptions, LakeSinkOptions
from plugins.sql.connection import list_database_files


class IcebergOptions(LakeOptions, kw_only=True):
    catalog: IcebergCatalog | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        require_package("path", "pyiceberg", "iceberg")

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:
        yield from super().find_ignored(usage)
        yield from self.catalog.find_ignored(usage) if self.catalog else ()


class IcebergSinkOptions(LakeSinkOptions, kw_only=True):
    catalog: IcebergCatalog | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        require_package("path", "pyiceberg", "iceberg")

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:
        yield from super().find_ignored(usage)
        yield from self.catalog.find_ignored(usage) if self.catalog else ()


class _CatalogAccess:
    """Declares the file or the hosts of the catalog, besides those of the table."""

    @staticmethod
    def list_paths(options: IcebergOptions | IcebergSinkOptions) -> Sequence[str]:
        catalog = options.catalog
        files = () if catalog is None or catalog.is_rest else list_database_files(catalog.build_sql_options())
        return (*list_paths(options), *files)

    @staticmethod
    def list_hosts(options: IcebergOptions | IcebergSinkOptions) -> Iterable[str]:
        addresses = find_addresses(options.catalog) if options.catalog else ()
        return [*list_hosts(options), *(url for url in addresses if not url.startswith("sqlite:"))]


class IcebergSource(_CatalogAccess, LakeSource[IcebergOptions]):
    """An Apache Iceberg table, in a folder or on S3. Tested against pyiceberg, SeaweedFS and its REST catalog."""

    table_class = IcebergTable


class IcebergSink(_CatalogAccess, LakeSink[IcebergSinkOptions]):
    """An Apache Iceberg table, in a folder or on S3. Tested against pyiceberg, SeaweedFS and its REST catalog."""

    table_class = IcebergTable
