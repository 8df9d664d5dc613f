"""The source `http` reads real APIs over two days. The database behind each API is the oracle.

Each API is copied with only its address, and incrementally. No copy may warn.
"""

import contextlib
import os
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from yarl import URL

from tests.interop import gitea, odata, oracle
from tests.interop.applications import JsonApi, serve
from tests.interop.databases import WORDPRESS_START, Workshop, create_wordpress, run_wordpress
from tests.interop.downloads import unpack_debian_package
from tests.interop.mediawiki import MediaWiki
from tests.plugins.http.warehouse import INSTANT, SINK, Warehouse
from tests.support.django_api import Shop, check_graphql_recipe, django, shop
from tests.support.ports import reserve_ports
from tests.support.servers import find_program

__all__ = ["django", "shop"]

pytestmark = pytest.mark.slow

# ---- Gitea: a bare list, with a `Link` header or only a total

REPOSITORY = "/repos/ada/app"
GITEA_TASK = """
mode = "incremental"
source = { plugin = "http", url = "URL", headers = { Authorization = "AUTHORIZATION" } }
sink = { plugin = "sql", path = "dwh.duckdb", table = "{stream}" }

[streams.changes]
source = { url = "/issues", params = { state = "all", since = "{since}" } }
cursor = "updated_at"
key = ["id"]

[streams.comments]
source = { url = "/issues/{parent.number}/comments", parent = "changes", add_fields = { issue = "{parent.id}" } }
key = ["id"]
"""
ISSUES = {
    "id": ("BIGINT", "id"),
    "title": ("VARCHAR", "name"),
    "state": ("VARCHAR", "iif(is_closed, 'closed', 'open')"),
    "is_locked": ("BOOLEAN", "is_locked"),
    "(labels->>'$[0].id')::BIGINT": ("BIGINT", "(SELECT label_id FROM issue_label WHERE issue_id = issue.id)"),
    "updated_at": (INSTANT, "datetime(updated_unix, 'unixepoch')"),
}
CREATED = {"id": ("BIGINT", "id"), "created_at": (INSTANT, "datetime(created_unix, 'unixepoch')")}
COMMENTS = CREATED | {"issue": ("BIGINT", "issue_id"), "body": ("VARCHAR", "content")}
ACTIONS = {"id": CREATED["id"], "created": CREATED["created_at"], "content": ("VARCHAR", "content")}
LABELS = {"id": ("BIGINT", "id"), "name": ("VARCHAR", "name"), "color": ("VARCHAR", "ltrim(color, '#')")}


def add_issues(api: JsonApi, numbers: range) -> None:
    for number in numbers:
        label = api.call("POST", f"{REPOSITORY}/labels", name=f"label {number}", color=f"#{number:06}")["id"]
        api.call("POST", f"{REPOSITORY}/issues", title=f"Größe 🦭 {number}", labels=[label] if number % 3 else [])
        if number % 4 == 0:
            api.call("POST", f"{REPOSITORY}/issues/{number}/comments", body=f"About\n{number}")


def test_gitea(tmp_path: Path) -> None:
    database = str(tmp_path / "gitea.db")
    application = gitea.Gitea(tmp_path)
    application.create_schema(database)
    warehouse = Warehouse(tmp_path, partial(oracle.run_statement, database))

    def copy_and_compare() -> None:
        url = api.url + REPOSITORY
        sign_in = ("-H", f"Authorization: {gitea.AUTHORIZATION}")
        warehouse.copy(url + "/{stream}", SINK, "-t", "issues", "-t", "labels", *sign_in)
        warehouse.assert_equal("issues", ISSUES, "issue WHERE NOT is_closed")
        warehouse.assert_equal("labels", LABELS, "label")
        warehouse.copy(f"{api.url}/users/ada/activities/feeds", SINK, *sign_in)
        warehouse.assert_equal("feeds", ACTIONS, "action")

        warehouse.copy_task(GITEA_TASK.replace("URL", url).replace("AUTHORIZATION", gitea.AUTHORIZATION))
        warehouse.assert_equal("changes", ISSUES, "issue")
        warehouse.assert_equal("comments", COMMENTS, "comment WHERE type = 0")

    with application.serve(database) as api:
        api.call("POST", "/user/repos", name="app", private=True)
        add_issues(api, range(1, 71))
        oracle.run_statement(database, "UPDATE issue SET updated_unix = updated_unix - 86400 - id")
        copy_and_compare()

        add_issues(api, range(71, 81))
        for number in range(1, 71, 3):
            api.call("PATCH", f"{REPOSITORY}/issues/{number}", state="closed")
        api.call("POST", f"{REPOSITORY}/issues/2/comments", body="Late")
        copy_and_compare()

    closed = CREATED | {"closed_at": (INSTANT, "datetime(nullif(closed_unix, 0), 'unixepoch')")}
    warehouse.assert_equal("changes", closed, "issue")  # it was always null on the first day


# ---- WordPress: local times without a zone

WORDPRESS_FIRST_DAY = """
update_option('timezone_string', 'America/New_York');
$wp_rewrite->set_permalink_structure('/%postname%/');
delete_option('rewrite_rules');
wp_delete_post(1, true);
foreach (range(2, 46) as $n) {
    $date = gmdate('Y-m-d H:i:s', time() - 7 * 86400 * $n);
    wp_insert_post(['post_title' => "Größe 🦭 $n", 'post_status' => 'publish', 'post_date' => $date]);
}
"""
WORDPRESS_SECOND_DAY = """
foreach (range(11, 25) as $id) {
    wp_update_post(['ID' => $id, 'post_title' => "Edited $id"]);
}
wp_insert_post(['post_title' => 'New', 'post_status' => 'publish']);
"""
POSTS = {
    "id": ("BIGINT", "ID"),
    "title": ("JSON", "json_object('rendered', post_title)"),
    "slug": ("VARCHAR", "post_name"),
    "date": ("TIMESTAMP", "post_date"),
    "modified": ("TIMESTAMP", "post_modified"),
    "modified_gmt": ("TIMESTAMP", "post_modified_gmt"),
}


@contextlib.contextmanager
def serve_wordpress(folder: Path, database: URL) -> Iterator[str]:
    """Yield the address of the posts."""
    host = f"127.0.0.1:{reserve_ports(1)}"
    program = unpack_debian_package("wordpress") / "share/wordpress"
    arguments = ["", str(program), f"{database.host}:{database.port}", database.name, "0"]
    settings = f"<?php $argv = {arguments}; define('WP_HOME', 'http://{host}'); define('DISABLE_WP_CRON', true); ?>"
    (folder / "index.php").write_text(f"{settings}{WORDPRESS_START}wp();")
    url = f"http://{host}/wp-json/wp/v2/posts"
    with serve([find_program("php"), "-S", host], url, folder / "wordpress.log"):
        yield url


def test_wordpress(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    workshop = Workshop(request, tmp_path)
    database = create_wordpress(workshop)
    warehouse = Warehouse(tmp_path, partial(oracle.run_statement, database))

    def copy_and_compare() -> int:
        warehouse.copy(url, SINK)
        options = ("--sink-table=changes", "--incremental=modified", "--key=id")
        written = warehouse.copy(url, SINK, "--set=source.params.modified_after={since}", *options)
        for table in ("posts", "changes"):
            warehouse.assert_equal(table, POSTS, "wp_posts WHERE post_type = 'post' AND post_status = 'publish'")
        return written

    run_wordpress(workshop, database, WORDPRESS_FIRST_DAY)
    with serve_wordpress(tmp_path, URL(database)) as url:
        assert copy_and_compare() == 45
        run_wordpress(workshop, database, WORDPRESS_SECOND_DAY)
        assert copy_and_compare() == 16


# ---- MediaWiki: nested rows, and an object of continuation values

PAGES = {"pageid": ("BIGINT", "page_id"), "title": ("VARCHAR", "replace(convert(page_title USING utf8mb4), '_', ' ')")}
EDITS = {
    "rcid": ("BIGINT", "rc_id"),
    "revid": ("BIGINT", "rc_this_oldid"),
    "title": ("VARCHAR", "replace(convert(rc_title USING utf8mb4), '_', ' ')"),
    "timestamp": (INSTANT, "cast(rc_timestamp AS datetime)"),
}


def import_pages(wiki: MediaWiki, database: str, numbers: range, *, days_ago: int) -> None:
    """Create or edit pages. Their titles become continuation values, so they have characters that need encoding."""
    files = [wiki.folder / f"Größe & 5% + {number}.txt" for number in numbers]
    for minute, file in enumerate(files):
        file.write_text(f"Written {days_ago} days ago")
        edited = time.time() - days_ago * 86400 + minute * 60
        os.utime(file, (edited, edited))
    wiki.run_script(database, "importTextFiles.php", "--rc", "--overwrite", "--use-timestamp", *map(str, files))


def test_mediawiki(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    database = Workshop(request, tmp_path).create_database("mysql")
    wiki = MediaWiki(tmp_path)
    wiki.create_schema(database)
    oracle.run_statement(database, "DELETE FROM recentchanges")  # the main page is newer than both days
    warehouse = Warehouse(tmp_path, partial(oracle.run_statement, database))

    def copy_and_compare() -> int:
        warehouse.copy(url + "&list=allpages", SINK, "--sink-table=pages")
        warehouse.assert_equal("pages", PAGES, "page")
        options = ("--sink-table=edits", "--incremental=timestamp", "--key=rcid", "--set=source.params.rcstart={since}")
        written = warehouse.copy(url + "&list=recentchanges&rcdir=newer", SINK, *options)
        warehouse.assert_equal("edits", EDITS, "recentchanges")
        return written

    with wiki.serve(database) as url:
        import_pages(wiki, database, range(35), days_ago=2)
        assert copy_and_compare() == 35
        import_pages(wiki, database, range(25, 40), days_ago=1)
        assert copy_and_compare() in (15, 16)  # the row at the cursor may come again


# ---- OData: a relative link, and a filter with spaces

ADD_BOOKS = """
INSERT INTO Shop_Books (ID, title, weight, published, modifiedAt)
WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 2300)
SELECT n, 'Größe 🦭 ' || n, iif(n < 1500, n, n + 0.5), date(n * 86400, 'unixepoch'),
       strftime('%Y-%m-%dT%H:%M:%fZ', 1700000000 + n * 1.001, 'unixepoch')
FROM numbers"""
"""The weights of the first page look like integers."""
EDIT_BOOKS = "UPDATE Shop_Books SET title = NULL, modifiedAt = '2024-06-01T10:00:00.123Z' WHERE ID % 2"
BOOKS = {
    "ID": ("BIGINT", "ID"),
    "title": ("VARCHAR", "title"),
    "weight": ("DOUBLE", "weight"),
    "published": ("DATE", "published"),
    "modifiedAt": (INSTANT, "modifiedAt"),
}


def test_odata(tmp_path: Path) -> None:
    path = "/odata/v4/shop/Books"

    def copy_and_compare() -> int:
        warehouse = Warehouse(tmp_path, partial(odata.select_rows, api))
        warehouse.copy(api.url + path, SINK)
        options = ("--sink-table=changes", "--incremental=modifiedAt", "--key=ID")
        written = warehouse.copy(api.url + path, SINK, "--set=source.params.$filter=modifiedAt gt {since}", *options)
        for table in ("Books", "changes"):
            warehouse.assert_equal(table, BOOKS, "Shop_Books")
        return written

    with odata.serve_odata(tmp_path) as api:
        api.call("POST", "/sql", sql=ADD_BOOKS.strip())
        assert copy_and_compare() == 2300
        assert copy_and_compare() == 0  # an empty list

        api.call("POST", "/sql", sql=EDIT_BOOKS)
        api.call("POST", path, ID=5000, title="New")
        assert copy_and_compare() == 1151


def test_the_recipe_for_graphql_works(shop: Shop, tmp_path: Path) -> None:
    check_graphql_recipe(shop, tmp_path)
