"""`collect secrets set --from` reads a file as people write it, or names the line that is unclear."""

import pytest

from node.commands.cli.access.secret_files import read_secret_file
from node.commands.terminal.failures import UsageError


def test_a_file_of_secrets_is_read_as_it_is_typed(tmp_path):
    file = tmp_path / "tokens.env"
    lines = ["\ufeff# accounts", "A=x=y#z$HOME ", "", "export sales.B = ' a\\n#\"'", 'C="it\'s"']
    file.write_bytes("\r\n".join(lines).encode())
    assert read_secret_file(str(file)) == {"A": "x=y#z$HOME", "sales.B": ' a\\n#"', "C": "it's"}


@pytest.mark.parametrize(
    "line", ["hunter2", "hunter2==", "B=", "B=hunter2 # old", 'B="hunter2\\n"', "B='hunter2", "A=hunter2"]
)
def test_an_unclear_line_is_named_but_not_repeated(tmp_path, line):
    file = tmp_path / "tokens.env"
    file.write_text(f"A=1\n{line}\n")
    with pytest.raises(UsageError, match="line 2") as caught:
        read_secret_file(str(file))
    assert "hunter2" not in str(caught.value)
