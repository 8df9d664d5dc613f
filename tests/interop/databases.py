"""Creates real databases as their applications do. Each function returns the address for `collect copy`."""

import gzip
import shutil
import uuid
from collections.abc import Callable
from pathlib import Path

import pytest
from yarl import URL

from tests.interop import oracle
from tests.interop.downloads import install_application, run_program, unpack_debian_package
from tests.support.servers import POSTGRESQL, find_program

WORDPRESS_START = """<?php
define('ABSPATH', $argv[1] . '/');
define('DB_HOST', $argv[2]);
define('DB_NAME', $argv[3]);
define('DB_USER', 'root');
define('DB_PASSWORD', '');
define('DB_CHARSET', 'utf8mb4');
define('WP_INSTALLING', (bool) $argv[4]);
define('WP_HTTP_BLOCK_EXTERNAL', true);
define('WP_SITEURL', 'http://localhost');
$table_prefix = 'wp_';
function wp_mail() {}
require ABSPATH . 'wp-settings.php';
"""
WORDPRESS_INSTALL = """
require ABSPATH . 'wp-admin/includes/upgrade.php';
wp_install('Harbour', 'admin', 'admin@example.org', true, '', 'password');
wp_insert_post(['post_title' => 'Zürich 😀', 'post_content' => "a\\tb\\n'c'", 'post_status' => 'draft']);
"""
WAGTAIL_SETTINGS = """
import urllib.parse, pymysql
pymysql.version_info = (2, 2, 1, "final", 0)
pymysql.install_as_MySQLdb()
url = urllib.parse.urlsplit({url!r})
DATABASES = dict(default=dict(
    ENGINE="django.db.backends." + (url.scheme or "sqlite3"), NAME=url.path[bool(url.scheme):],
    USER=url.username, HOST=url.hostname, PORT=url.port))
from .base import INSTALLED_APPS
INSTALLED_APPS = list(dict.fromkeys([*INSTALLED_APPS, "django.contrib.postgres"]))
"""
WAGTAIL_PUBLISH = """
import uuid
from django.contrib.auth.models import User
from home.models import HomePage
from wagtail.models import Page
user = User.objects.create_superuser(uuid.uuid4().hex)
for number in range(3):
    page = HomePage(title=f"Harbour Zürich 😀 {number}", slug=uuid.uuid4().hex, live=False)
    Page.objects.get(depth=2).add_child(instance=page).save_revision(user=user, log_action=True).publish(user=user)
"""
PLACES = """
CREATE EXTENSION postgis_tiger_geocoder CASCADE;
CREATE TABLE places (id serial PRIMARY KEY, name text, spot geometry(Point, 4326), area geography);
INSERT INTO places (name, spot, area)
SELECT 'place ' || n, spot, ST_Buffer(spot::geography, n)
FROM generate_series(1, 80) AS n, ST_Point(n, n, 4326) AS spot;
INSERT INTO spatial_ref_sys (srid, auth_name, proj4text) VALUES (990001, 'ours', '+proj=longlat');
CREATE SCHEMA survey CREATE TABLE tracks (id int PRIMARY KEY, line geometry);
INSERT INTO survey.tracks VALUES (1, 'LINESTRING Z (0 0 1, 1 1 2)'), (2, 'POINT EMPTY'), (3, NULL);
"""


class Workshop:
    """Creates empty databases and folders. A server starts when it is first needed."""

    def __init__(self, request: pytest.FixtureRequest, folder: Path) -> None:
        self._request = request
        self.folder = folder

    def create_database(self, kind: str) -> str:
        """`kind`: postgresql, mysql, sqlite, duckdb or parquet."""
        name = f"d{uuid.uuid4().hex[:8]}"
        if suffix := {"sqlite": ".db", "duckdb": ".duckdb", "parquet": "/"}.get(kind):
            return f"{self.folder}/{name}{suffix}"
        server = self._request.getfixturevalue({"mysql": "mysql8"}.get(kind, kind))
        oracle.run_statement(server, f"CREATE DATABASE {name}")
        return f"{server}/{name}"


def find_postgresql_program(name: str) -> str:
    return find_program(name, *map(str, POSTGRESQL))


def run_psql(url: str, script: bytes) -> None:
    run_program(find_postgresql_program("psql"), "-Xq1", "-v", "ON_ERROR_STOP=1", url, "-f", "-", stdin=script)


def create_zabbix(workshop: Workshop) -> str:
    folder = unpack_debian_package("zabbix-server-pgsql") / "share/zabbix-server-pgsql"
    url = workshop.create_database("postgresql")
    for part in ("schema", "images", "data"):
        run_psql(url, gzip.decompress((folder / f"{part}.sql.gz").read_bytes()))
    return url


def create_postgis(workshop: Workshop) -> str:
    url = workshop.create_database("postgresql")
    if not oracle.run_statement(url, "SELECT 1 FROM pg_available_extensions WHERE name = 'postgis_tiger_geocoder'"):
        pytest.skip("PostGIS is not installed")
    run_psql(url, PLACES.encode())
    return url


def manage_wagtail(workshop: Workshop, url: str, *arguments: str) -> None:
    """Run a command of `manage.py` on a database."""
    programs = install_application("wagtail", "wagtail", "psycopg[binary]", "pymysql")
    site = workshop.folder / "wagtail"
    if not site.exists():
        site.mkdir()
        run_program(programs / "wagtail", "start", "demo", site)
    (site / "demo/settings/local.py").write_text(WAGTAIL_SETTINGS.format(url=url))
    run_program(programs / "python", "manage.py", *arguments, folder=site)


def publish_pages(workshop: Workshop, url: str) -> None:
    manage_wagtail(workshop, url, "shell", "--command", f"exec({WAGTAIL_PUBLISH!r}, {{}})")


def create_wagtail(workshop: Workshop, kind: str) -> str:
    url = workshop.create_database(kind)
    if kind == "mysql":  # some builds of the server have a default that cannot hold all titles
        oracle.run_statement(url, "ALTER DATABASE CHARACTER SET utf8mb4")
    manage_wagtail(workshop, url, "migrate")
    publish_pages(workshop, url)
    return url


def run_wordpress(workshop: Workshop, address: str, code: str) -> str:
    """Run PHP code in WordPress, and return its output."""
    php = find_program("php")
    folder = unpack_debian_package("wordpress") / "share/wordpress"
    url = URL(address)
    script = workshop.folder / "script.php"
    script.write_text(WORDPRESS_START + code)
    return run_program(php, script, folder, f"{url.host}:{url.port}", url.name, str(int(code == WORDPRESS_INSTALL)))


def create_wordpress(workshop: Workshop) -> str:
    url = workshop.create_database("mysql")
    run_wordpress(workshop, url, WORDPRESS_INSTALL)
    return url


def create_cacti(workshop: Workshop) -> str:
    """Its script is written for MariaDB, so MySQL refuses a few statements."""
    script = (unpack_debian_package("cacti") / "share/cacti/conf_templates/cacti.sql").read_bytes()
    url = URL(workshop.create_database("mysql"))
    client = [find_program("mysql"), "--no-defaults", "--force", f"--host={url.host}", f"--port={url.port}", "-uroot"]
    run_program(*client, "--init-command=SET sql_mode = ''", url.name, stdin=script)
    return str(url)


def copy_packaged_file(workshop: Workshop, package: str, name: str) -> str:
    [path] = unpack_debian_package(package).rglob(name)
    return str(shutil.copy(path, workshop.folder))


SOURCES: dict[str, Callable[[Workshop], str]] = {
    "zabbix": create_zabbix,
    "postgis": create_postgis,
    "wagtail_on_pg": lambda workshop: create_wagtail(workshop, "postgresql"),
    "wagtail_on_my": lambda workshop: create_wagtail(workshop, "mysql"),
    "wagtail_on_file": lambda workshop: create_wagtail(workshop, "sqlite"),
    "wordpress": create_wordpress,
    "cacti": create_cacti,
    "proj": lambda workshop: copy_packaged_file(workshop, "proj-data", "proj.db"),
    "geopackage": lambda workshop: copy_packaged_file(workshop, "r-cran-sf", "nc.gpkg"),
}
"""No name has that of a sink in it, so that `ONLY=mysql` selects by the sink."""
