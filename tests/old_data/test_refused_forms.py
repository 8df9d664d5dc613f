"""What a version before 3.0.0 has written or sends is refused with a remedy."""

import pytest

from node.features.backup import objects
from node.features.sites.protocol.site_tokens import SiteToken, parse_site_token


def test_an_older_backup_is_refused() -> None:
    keys = objects.generate_keys()
    content = objects.BackupObject(version=objects.VERSION - 1, name="a", node="n", until_ms=1, entries=[])
    with pytest.raises(objects.UnreadableObject, match="restore it with that version"):
        objects.decrypt_object("a", objects.encrypt_object(content, [keys.recipient]), [keys.identity])


def test_the_token_of_an_older_main_mesh_is_refused() -> None:
    token = SiteToken(name="berlin", secret=b"s", authority=b"a", urls=())
    with pytest.raises(ValueError, match="upgrade the main mesh"):
        parse_site_token(token.to_text())
