"""`collect copy --targets` writes pages, files, feeds and API calls as one result. Other readers judge the output."""

import contextlib
import copy
import csv
import json
import random
import sqlite3
import subprocess
import tomllib
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pymongo
import pytest

from node.commands.copy.arguments import DraftTask, add_download_login
from plugins.catalog.registry import Registry
from tests.node.commands.copy.conftest import COMMAND, read_error, read_result, read_tree, run_copy
from tests.node.commands.copy.single_results import read_names
from tests.node.commands.copy.url_lists import CRAWL, DEAD_HOST, LIST, find_retry_options, select_rows, write_list
from tests.node.features.targets.sites import Sites, build_image, build_product, sites
from tests.plugins.buckets import Files, bucket
from tests.plugins.databases import query_sqlite
from tests.support.waiting import block_until

__all__ = ["bucket", "sites"]
pytestmark = pytest.mark.slow


@pytest.mark.parametrize("sink", [pytest.param("out.parquet", marks=pytest.mark.core), "out.csv", "-", "mongodb"])
def test_api_calls_give_one_result(sites: Sites, sink: str, request: pytest.FixtureRequest) -> None:
    chance = random.Random(sink)
    customers = {f"p{number}": chance.choice(["acme", "Müller, Ulm", 'a "b"']) for number in range(300)}
    with Path("list.csv").open("w", newline="") as file:
        csv.writer(file).writerows([("sku", "customer"), *customers.items(), (), ("p0", customers["p0"])])
    sites.broken = set(chance.sample(sorted(customers), 5))

    arguments = [f"{sites.urls[0]}/api/{{target.sku}}", sink, "--targets", "list.csv", "--set", "retry.attempts=1"]
    arguments += ["--set", "source.add_fields.customer={target.customer}"]
    if sink == "mongodb":
        server = urlsplit(request.getfixturevalue("mongodb"))._replace(path="/lists").geturl()
        arguments[1:2] = [server, "--sink-table", "products"]
    done = run_copy(*arguments)
    assert (done.returncode, "5 of 300 targets failed" in done.stderr) == (3, True), done.stderr

    columns = ("_target", "price", "customer")
    if sink == "mongodb":
        with pymongo.MongoClient[dict[str, Any]](server) as client:
            stored = sorted(tuple(map(row.get, columns)) for row in client.lists.products.find())
    elif sink == "-":
        stored = sorted(tuple(map(json.loads(line).get, columns)) for line in done.stdout.splitlines())
    else:
        stored = select_rows(", ".join(columns), sink)
    good = sorted(customers.keys() - sites.broken)
    assert stored == [(sku, build_product(sku)["price"], customers[sku]) for sku in good]
    assert sites.count_requests() == dict.fromkeys(customers, 1)


@pytest.mark.core
def test_a_bad_line_among_pages_costs_only_itself(sites: Sites) -> None:
    first, second, last = sites.urls
    pages = [f"{url}/page/{url[-1]}{number}" for url in sites.urls for number in range(10)]
    pages.append(f"{first}/page/{'long' * 500}")
    bad = [f"{DEAD_HOST}/page/a", f"{second}/gone/a", f"{second}/private/a", f"{second}/page/broken", "no address"]
    sites.broken = {"broken"}
    write_list([*bad, *pages, "", pages[0], f"{first}/moved/away"])

    result = read_result("{target.url}", "out.csv", *LIST, *CRAWL, "--set", "source.fields.title=h1", code=3)
    assert (set(result.failed_targets), result.targets, result.warnings) == (set(bad), len(pages) + 1, [])
    rows = [(url, url, url.rpartition("/")[2]) for url in pages]
    rows.append((f"{first}/moved/away", f"{last}/page/away", "away"))
    assert select_rows("requested_url, url, title", "out.csv") == sorted(rows)
    assert "more" not in sites.count_requests(), "it follows links unasked"


@pytest.mark.parametrize("shards", [1, 3])
def test_a_selector_that_matches_no_page_is_named(sites: Sites, shards: int) -> None:
    write_list([*(f"{url}/page/a" for url in sites.urls), f"{sites.urls[0]}/page/lone"])
    fields = {
        "price": ".cost",
        "badge": {"css": ".new", "optional": True},
        "rare": {"css": "h1", "regex": "^lone$"},  # only one page of one host has it
    }
    options = [f"--set=source.fields={json.dumps(fields)}", f"--set=limits.shards={shards}"]

    arguments = ["{target.url}", "out.csv", *LIST, *CRAWL, *options]
    for _ in range(2):
        assert "the selector price = '.cost' finds nothing in any page" in str(read_result(*arguments, code=1).error)
        assert not Path("out.csv").exists()
    assert read_result(*arguments, "--set", "expect.dismiss=unmatched-selector").warnings == []


def test_each_file_has_a_row_that_names_it(sites: Sites) -> None:
    images = {f"{url}/image/{name}": name for url in sites.urls for name in ("a.jpg", "b.jpg", "plain")}
    write_list([*images, missing := f"{sites.urls[0]}/gone/c.jpg"])
    result = read_result("{target.url}", "out.csv", *LIST, *CRAWL, "--set", "source.download.path=images", code=3)
    assert [*result.failed_targets] == [missing]
    stored = {url: Path(path).read_bytes() for url, path in select_rows("url, url_path", "out.csv")}
    assert stored == {url: build_image(name) for url, name in images.items()}


@pytest.mark.parametrize("form", [pytest.param("command", marks=pytest.mark.core), "file"])
def test_files_go_to_a_bucket_with_the_keys_of_the_caller(
    sites: Sites, bucket: Files, monkeypatch: pytest.MonkeyPatch, form: str
) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", bucket.url)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "me")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    images = {f"{url}/image/{name}": name for url in sites.urls for name in ("a.jpg", "b.jpg", "plain")}
    write_list(images)

    arguments = ["{target.url}", "out.csv", *LIST, *CRAWL]
    download = ["--set", f"source.download.path={bucket.base}/images"]
    if form == "command":
        read_result(*arguments, *download)
    else:
        assert run_copy(*arguments, "--save", "task.toml").returncode == 0
        read_result("task.toml", *download)
    objects = {f"{bucket.base}/{name}": data for name, data in bucket.read_files().items()}
    stored = {url: objects[path] for url, path in select_rows("url, url_path", "out.csv")}
    assert stored == {url: build_image(name) for url, name in images.items()}


@pytest.mark.parametrize("download", [{}, {"s3": {"endpoint": "http://store.example.org"}}])
def test_the_variables_of_aws_do_not_change_a_crawl_that_works_without_them(
    download: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_REGION"):
        monkeypatch.setenv(name, "today")
    task = {"source": {"plugin": "crawl", "download": {"path": "s3://files/images", **download}}}
    draft = DraftTask(table=copy.deepcopy(task))
    add_download_login(draft, Registry.from_entry_points())
    assert draft.table == task


def test_feeds_give_their_entries(sites: Sites) -> None:
    feeds = [(f"{url}/feed/{name}", name) for url in sites.urls for name in "ab"]
    write_list(url for url, _ in feeds)
    read_result("{target.url}", "out.parquet", *LIST, "--source-format", "feed")
    assert select_rows("_target, title", "out.parquet") == sorted(feeds)


@pytest.mark.parametrize("sink", ["out.db", "lake/"])
def test_the_printed_retry_reads_only_the_failed_lines(sites: Sites, sink: str) -> None:
    names = [f"p{number:02}" for number in range(40)]
    write_list(f"{sites.urls[0]}/api/{name}" for name in names)
    sites.broken = {"p07", "p08"}
    arguments = ("{target.url}", sink, "--sink-table", "t", "--set", "targets.one_result=true")
    retry = find_retry_options(read_result(*arguments, *LIST, code=3))

    sites.broken = set()
    sites.count_requests()
    read_result(*arguments, *retry)
    assert sites.count_requests() == {"p07": 1, "p08": 1}
    if sink == "lake/":
        assert select_rows("name", "lake/t/*.parquet") == [(name,) for name in names]
    else:
        assert query_sqlite(Path(sink), "SELECT name FROM t ORDER BY 1") == [(name,) for name in names]


@pytest.mark.core("out.parquet", "out.db")
@pytest.mark.parametrize("sink", ["out.parquet", "out.db", "lake/"])
def test_another_list_does_not_replace_a_result_unasked(sites: Sites, sink: str) -> None:
    table = () if sink == "out.parquet" else ("--sink-table", "t")
    arguments = (f"{sites.urls[0]}/api/{{target.id}}", sink, *table, "--set", "targets.one_result=true")
    write_list("ax")
    read_result(*arguments, *LIST)
    write_list("abc")  # the same file with new content is the same job
    sites.broken = {"c"}
    failed = ("--targets", str(read_result(*arguments, *LIST, code=3).failed_targets_file))

    sites.broken = set()
    refused = run_copy(*arguments, *failed)
    assert (refused.returncode, read_names(sink)) == (2, ["a", "b"])
    assert "another list" in refused.stderr
    assert "--write-mode replace" in refused.stderr

    read_result(*arguments, *failed, "--write-mode", "replace")
    assert read_names(sink) == ["c"]


@pytest.mark.parametrize("on_delete", ["delete", "soft_delete"])
def test_an_upsert_of_the_failed_lines_deletes_no_others(sites: Sites, on_delete: str) -> None:
    arguments = [f"{sites.urls[0]}/api/{{target.id}}", "out.db", "--sink-table", "t", "--key", "name"]
    arguments += ["--set", "targets.one_result=true", "--set", f"sink.on_delete={on_delete}"]
    write_list("abc")
    sites.broken = {"c"}
    retry = find_retry_options(read_result(*arguments, *LIST, code=3))

    sites.broken = set()
    refused = run_copy(*arguments, *retry[:2])
    assert (refused.returncode, "another list" in refused.stderr) == (2, True), refused.stderr
    read_result(*arguments, *retry)
    assert read_names("out.db") == ["a", "b", "c"]


@pytest.mark.parametrize("sink", [pytest.param("out.parquet", marks=pytest.mark.core), "out.db"], ids=["one", "scopes"])
@pytest.mark.parametrize("pages", ["123", "13"])
def test_a_list_of_page_numbers_reads_each_page_once(sites: Sites, sink: str, pages: str) -> None:
    table = ("--sink-table", "t") if sink == "out.db" else ()
    write_list(pages)
    assert read_result(f"{sites.urls[0]}/paged/p?page={{target.id}}", sink, *table, *LIST).warnings == []
    assert read_names(sink) == ["p1", "p2", "p3"]


def test_a_list_of_endpoints_with_several_pages_gets_no_warning(sites: Sites) -> None:
    write_list("12")
    assert read_result(f"{sites.urls[0]}/paged/{{target.id}}?page=2", "out.parquet", *LIST).warnings == []
    assert read_names("out.parquet") == ["12", "13", "22", "23"]


def test_a_query_remains_the_same_list(sites: Sites) -> None:
    with contextlib.closing(sqlite3.connect("ids.db")) as db:
        db.executescript("CREATE TABLE ids (id text); INSERT INTO ids VALUES ('a'), ('b')")
    for name in "ab":
        query = f"targets.source.query=SELECT id FROM ids WHERE id = '{name}'"
        read_result(f"{sites.urls[0]}/api/{{target.id}}", "out.csv", "--targets", "ids.db", "--set", query)
        assert read_names("out.csv") == [name]


@pytest.mark.parametrize("sink", ["out.parquet", "out.db"])
def test_a_good_result_outlasts_many_failures_and_an_empty_list(sites: Sites, sink: str) -> None:
    def count_rows() -> int:
        rows = query_sqlite(Path(sink), "SELECT name FROM t") if sink == "out.db" else select_rows("name", sink)
        return len(rows)

    names = [f"p{number}" for number in range(20)]
    write_list(f"{sites.urls[0]}/api/{name}" for name in names)
    table = ("--sink-table", "t") if sink == "out.db" else ()
    arguments = ("{target.url}", sink, *table, *LIST, "--set", "targets.one_result=true")
    read_result(*arguments)

    sites.broken = set(names[:10])
    assert "10 of 20 targets have failed" in read_error(*arguments)[1]
    assert count_rows() == 20
    read_result(*arguments, "--set", "errors.max=10", code=3)
    assert count_rows() == 10
    read_result(*arguments, code=3)  # the same lines have failed before

    write_list([])
    assert read_result(*arguments).notes == ["the list of targets is empty, so nothing was changed"]
    assert count_rows() == 10


def test_a_result_may_have_the_name_of_its_tables_but_never_replaces_one() -> None:
    for name in ("north", "south"):
        with contextlib.closing(sqlite3.connect(f"{name}.db")) as db:
            db.executescript(
                f"CREATE TABLE orders (id int PRIMARY KEY, shop text); INSERT INTO orders VALUES (1, '{name}')"
            )
    Path("alias.db").symlink_to("south.db")
    write_list(["north", "south"])
    options = ("--table", "orders", "--sink-table", "orders", *LIST, "--set", "targets.one_result=true")

    done = run_copy("{target.id}.db", "all.db", *options)
    assert done.returncode == 0, done.stderr
    assert query_sqlite(Path("all.db"), "SELECT _target, shop FROM orders ORDER BY 1") == [
        ("north",) * 2,
        ("south",) * 2,
    ]

    others = [f"north{number}" for number in range(60)]  # an upsert would store some before it reads the last
    for name in others:
        Path(f"{name}.db").symlink_to("north.db")
    write_list([*others, "south"])
    for sink, mode in (("south.db", "upsert"), ("south.db", "replace"), ("alias.db", "replace")):
        refused = run_copy("{target.id}.db", sink, *options, "--write-mode", mode)
        assert refused.returncode == 1
        assert "would write into the tables that the source" in " ".join(refused.stderr.split())
        assert query_sqlite(Path("south.db"), "SELECT * FROM orders") == [(1, "south")]


def test_a_parameter_named_like_a_credential_must_be_declared(sites: Sites) -> None:
    write_list(f"{sites.urls[0]}/api/{path}" for path in ("a", "b?key=shoes", "c?token=hunter2"))
    done = run_copy("{target.url}", "out.csv", *LIST)
    assert ("targets.public_params" in done.stderr, select_rows("name", "out.csv")) == (True, [("a",)])
    assert "shoes" not in done.stderr

    done = run_copy("{target.url}", "out.csv", *LIST, "--set", 'targets.public_params=["key"]')
    assert select_rows("name", "out.csv") == [("a",), ("b",)]
    assert "hunter2" not in f"{done.stderr} {read_tree(Path.home())}"


def test_a_page_given_to_the_http_source_gets_a_hint(sites: Sites) -> None:
    assert "--source-format crawl" in read_error(f"{sites.urls[0]}/page/a", "out.csv")[1]


def test_an_input_that_crashes_the_function_costs_only_itself() -> None:
    Path("rows.py").write_text(
        "import os\ndef read(config):\n    if config['n'] == '7':\n        os.abort()\n    yield config\n"
    )
    write_list(map(str, range(10)))
    result = read_result("rows.py:read", "out.csv", *LIST, "--set", "source.config.n={target.id}", code=3)
    assert ([*result.failed_targets], "crashed" in result.failed_targets["7"]) == (["7"], True)
    assert select_rows("n", "out.csv") == [(number,) for number in range(10) if number != 7]


def test_invalid_lines_are_named_and_give_no_file(sites: Sites) -> None:
    Path("list.csv").write_text("id,customer\n1,a\n1,b\n,c\nbroken,d\n")
    sites.broken = {"broken"}
    arguments = (f"{sites.urls[0]}/api/{{target.id}}", "out.parquet", "--targets", "list.csv", *LIST[2:])
    result = read_result(*arguments, "--set", "source.add_fields.customer={target.customer}", code=1)
    assert (set(result.failed_targets), Path("out.parquet").exists()) == ({"1", "(row 3)", "broken"}, False)


def test_a_saved_task_keeps_its_one_file(sites: Sites) -> None:
    write_list(["a"])
    source = f"{sites.urls[0]}/api/{{target.id}}"
    read_result(source, "other.csv", *LIST)
    assert run_copy(source, "out.csv", *LIST, "--save", "prices.toml").returncode == 0
    task = tomllib.loads(Path("prices.toml").read_text())
    assert (task["name"], task["targets"]["one_result"]) == ("prices", True)


def test_an_interrupted_copy_continues(sites: Sites) -> None:
    names = [f"p{number:03}" for number in range(200)]
    write_list(f"{sites.urls[0]}/api/{name}" for name in names)
    sites.held = {"p150"}
    arguments = ("{target.url}", "out.parquet", *LIST)
    with subprocess.Popen([*COMMAND, *arguments]) as process:
        block_until(lambda: len(sites.requests) == len(names))
        process.terminate()

    sites.held = set()
    sites.count_requests()
    assert read_result(*arguments).resumed
    assert select_rows("name", "out.parquet") == [(name,) for name in names]
    assert len(sites.count_requests()) < len(names)
