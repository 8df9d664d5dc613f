"""The source and the sink for Iceberg tables."""

from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from collect_node._plugin.hosts import find_addresses
from collect_node._plugin.options import InvalidOption, OptionProblem, PluginUsage, report_ignored
from collect_node._plugin.tables import STREAM_PLACEHOLDER
from plugins.files.stores.address import list_hosts
from plugins.iceberg.options import METADATA_SUFFIX, IcebergCatalog, split_metadata_file
from plugins.iceberg.table import IcebergTable
from plugins.lakes.sink import LakeSink
from plugins.lakes.source import LakeSource
from plugins.lakes.table import LakeOptions, LakeSinkOptions, LakeSourceOptions
from plugins.sql.connection import list_database_files


class _CatalogOptions(LakeOptions):
    """Has no fields, because a struct can inherit them from only one base."""

    requirement = "pyiceberg", "iceberg"

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:
        yield from super().find_ignored(usage)
        catalog = getattr(self, "catalog", None)
        if catalog:
            yield from catalog.find_ignored(usage)
        if catalog and catalog.vended_credentials and not self.path.startswith("s3://"):
            yield report_ignored("catalog/vended_credentials", "unless path begins with s3://")


class IcebergOptions(_CatalogOptions, LakeSourceOptions, kw_only=True):
    catalog: IcebergCatalog | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.catalog and split_metadata_file(self.path)[1]:
            raise InvalidOption("path", "names a metadata file", remedy="name its table's folder, or remove catalog")
        if self.catalog and self.catalog.vended_credentials and STREAM_PLACEHOLDER in self.path:
            raise InvalidOption(
                "path",
                "cannot have {stream} with catalog.vended_credentials, whose keys cannot list the tables",
                remedy="name one table",
            )


class IcebergSinkOptions(_CatalogOptions, LakeSinkOptions, kw_only=True):
    catalog: IcebergCatalog | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.path.endswith(METADATA_SUFFIX):
            raise InvalidOption("path", "names a metadata file", remedy="name the folder of the table")


class _CatalogAccess:
    """Declares the hosts of the catalog, besides that of the table."""

    @staticmethod
    def list_hosts(options: IcebergOptions | IcebergSinkOptions) -> Iterable[str]:
        addresses = find_addresses(options.catalog) if options.catalog else ()
        return [*list_hosts(options), *(url for url in addresses if not url.startswith("sqlite:"))]


def _list_catalog_files(catalog: IcebergCatalog | None) -> Sequence[str]:
    return () if catalog is None or catalog.is_rest else list_database_files(catalog.build_sql_options())


class IcebergSource(_CatalogAccess, LakeSource[IcebergOptions]):
    """Apache Iceberg tables, in a folder or on S3."""

    defining_options = frozenset({"path", "s3", "stream", "catalog"})
    table_class = IcebergTable

    @staticmethod
    def list_paths(options: IcebergOptions) -> Sequence[str]:
        folders = (split_metadata_file(path)[0] for path in LakeSource.list_paths(options))
        return (*folders, *_list_catalog_files(options.catalog))

    def name_only_table(self) -> str:
        return split_metadata_file(self.options.path)[0].rstrip("/").rpartition("/")[2]

    def select_table(self, name: str, path: str) -> IcebergOptions:
        catalog = self.options.catalog
        catalog = catalog and replace(catalog, table=catalog.table.replace(STREAM_PLACEHOLDER, name))
        return replace(self.options, path=path, catalog=catalog)


class IcebergSink(_CatalogAccess, LakeSink[IcebergSinkOptions]):
    """Apache Iceberg tables, in a folder or on S3."""

    defining_options = frozenset({"path", "s3", "partition", "types", "on_delete", "catalog"})
    table_class = IcebergTable

    @staticmethod
    def list_paths(options: IcebergSinkOptions) -> Sequence[str]:
        return (*LakeSink.list_paths(options), *_list_catalog_files(options.catalog))
