"""The schema of a MySQL application with many kinds of objects, and the means to move and compare it."""

import re
import subprocess

from plugins.sql.url import parse_database_url
from tests.node.commands.migrate.structure.moving import Move
from tests.plugins.databases import ScratchDatabase
from tests.support.servers import find_program

APPLICATION = r"""
CREATE TABLE shops (
  id bigint unsigned AUTO_INCREMENT PRIMARY KEY, name varchar(20) DEFAULT 'a,\n(b' COMMENT 'KEY `x`',
  about text COMMENT 'no DEFAULT ',
  magic varbinary(4) DEFAULT 0xff00fe, opened datetime NOT NULL DEFAULT '0000-00-00 00:00:00',
  UNIQUE (name), KEY by_about (about(9)), KEY by_day (opened DESC), FULLTEXT KEY words (about)
) COLLATE utf8mb4_unicode_ci;
CREATE TABLE sales (
  day date, id int AUTO_INCREMENT, shop bigint unsigned, total int CHECK (total > 0), PRIMARY KEY (day, id), KEY (id),
  CONSTRAINT sold FOREIGN KEY (shop) REFERENCES shops (id) ON DELETE CASCADE);
CREATE TABLE parts (id int PRIMARY KEY) PARTITION BY HASH (id) PARTITIONS 2;
CREATE FUNCTION twice(n int) RETURNS int DETERMINISTIC RETURN n * 2;
CREATE VIEW z_totals AS SELECT twice(total) AS a_sum FROM sales JOIN shops ON shop = shops.id;
CREATE VIEW a_sum AS SELECT sum(a_sum) AS total FROM z_totals;
CREATE EVENT nightly ON SCHEDULE EVERY 1 DAY STARTS '2037-01-01' DO DELETE FROM parts;
CREATE TRIGGER z_first BEFORE INSERT ON sales FOR EACH ROW SET NEW.total = NEW.total + 1;
CREATE TRIGGER a_second BEFORE INSERT ON sales FOR EACH ROW SET NEW.total = NEW.total * 10;
SET sql_mode = 'PIPES_AS_CONCAT';
CREATE PROCEDURE greet() BEGIN SELECT 'a' || '%s;'; END"""
OBJECTS = (
    "TABLE shops", "TABLE sales", "TABLE parts", "FUNCTION twice", "VIEW z_totals", "VIEW a_sum", "EVENT nightly",
    "TRIGGER z_first", "TRIGGER a_second", "PROCEDURE greet",
)  # fmt: skip


def show_objects(db: ScratchDatabase) -> list[bytes]:
    """What the server's own client prints, without counters and the times when triggers were created."""
    url = parse_database_url(db.url)
    client = [find_program("mariadb"), "--no-defaults", f"--host={url.host}", f"--port={url.port}", "-uroot", db.name]
    script = ";".join(f"SHOW CREATE {name}" for name in OBJECTS)
    shown = subprocess.run([*client, "-e", script], check=True, capture_output=True).stdout
    return re.sub(rb" AUTO_INCREMENT=\d+|\t[\d-]{10} [\d:.]+", b"", shown).splitlines()


def prepare_move(source_server: str, sink_server: str, script: str) -> tuple[ScratchDatabase, ScratchDatabase, Move]:
    source = ScratchDatabase(source_server)
    sink = ScratchDatabase(sink_server)
    source.run("SET sql_mode = ''", *re.split(r";\s+(?=CREATE|SET|DO)", script))
    return source, sink, Move(source.url, sink.url)
