"""A change stream of MySQL continues from a checkpoint of version 3.5.0."""

import msgspec
from msgspec.structs import replace

from plugins.changes.packing import pack_definition, unpack_definition
from plugins.mysql.forms import TableForm
from tests.plugins.databases import ScratchDatabase, mysql
from tests.plugins.mysql.change_records import read_changes, strip_change_times

__all__ = ["mysql"]


async def test_a_table_whose_invisible_column_was_not_copied_is_loaded_again(mysql: ScratchDatabase) -> None:
    """The checkpoints of 3.5.0 have such columns."""
    mysql.run("CREATE TABLE t (id int PRIMARY KEY, secret int INVISIBLE)", "INSERT INTO t (id, secret) VALUES (1, 7)")
    position = msgspec.to_builtins((await read_changes(mysql))[-1].end)
    forms = position["origin"]["notes"]["forms"]
    form = unpack_definition(forms["t"], TableForm)
    forms["t"] = pack_definition(replace(form, columns=[form.columns[0], replace(form.columns[1], is_copied=False)]))

    records = strip_change_times(await read_changes(mysql, since=position))
    assert records == [{"_change": "reload"}, {"id": 1, "secret": 7, "_change": "read"}]
