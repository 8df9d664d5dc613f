"""The identity that version 3.0.0 has stored in a sink names no author, and does not say whether it is exclusive."""

import pytest

from node.execution.pipeline.task_identity import IdentityAuthor, decode_identity

INCREMENTAL = (
    '{"created_ms":1799187010440,"request":"d11b66a39ca45155","generation":0,"run":"0-submit","keeps_rows":true,'
    '"state_format":3}'
)
FULL = '{"created_ms":1799187010440,"request":"d11b66a39ca45155","generation":0,"state_format":3}'


@pytest.mark.parametrize(("stored", "needs_own_table"), [(INCREMENTAL, False), (FULL, True)])
def test_a_task_needs_its_own_table_unless_it_keeps_rows(stored, needs_own_table):
    identity = decode_identity(stored)
    assert (identity.author, identity.needs_own_table) == (IdentityAuthor.UNKNOWN, needs_own_table)
