"""The MariaDB database of a forum: its tables, its rows, its writes, and the queries that compare a copy with it."""

FORUM = (
    "CREATE TABLE Topics (id int AUTO_INCREMENT PRIMARY KEY, title varchar(40), views int)",
    "CREATE TABLE tokens (code char(32) PRIMARY KEY, uses int)",
    """CREATE TABLE posts (id int AUTO_INCREMENT PRIMARY KEY, topic int, body text,
    FOREIGN KEY (topic) REFERENCES Topics (id) ON DELETE CASCADE)""",
)
FORUM_ROWS = (
    "INSERT INTO Topics SELECT seq, md5(seq), 0 FROM seq_1_to_300",
    "INSERT INTO tokens SELECT md5(seq), 0 FROM seq_1_to_20",
    "INSERT INTO posts SELECT seq, seq % 300 + 1, md5(seq) FROM seq_1_to_2000",
)
FORUM_WRITES = (
    "INSERT INTO Topics (title, views) VALUES ('{n}', 0)",
    "UPDATE Topics SET views = views + 1 WHERE id % 50 = {n} % 50",
    "UPDATE tokens SET uses = uses + 1 WHERE code = md5({n} % 20)",
    "DELETE FROM Topics WHERE id = {n} % 100",
)
FORUM_QUERIES = (
    "SELECT id, title, views FROM {topics} ORDER BY id",
    "SELECT replace(concat(code, ''), '-', '') AS code, uses FROM tokens ORDER BY 1",
    "SELECT id, topic, body FROM posts ORDER BY id",
)
