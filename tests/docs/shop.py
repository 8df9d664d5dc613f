"""The shop that the examples speak of: its files, its web site and its servers."""

import json
import shutil
from pathlib import Path
from typing import Any

import fastavro
import openpyxl
from aiohttp import web
from pymongo import MongoClient
from redis import Redis

from tests.docs.blocks import read_blocks
from tests.plugins.databases import ScratchDatabase, connect_session
from tests.plugins.queues import ScratchQueue
from tests.tools.reference import ROOT

ORDER: dict[str, Any] = {"id": 1, "customer": 17, "region": "eu", "updated_at": "2024-03-02T10:00:00Z"}
ORDERS = "id,customer_id,email\n" + "".join(f"{n},{n % 50},ann@example.com\n" for n in range(1000))
SALES = "price,sold\n9.5,2024-03-02\n"
FILES = {
    "data/customers.csv": "cust_no,country,remarks,since\n17,DE,,2024-03-02\n",
    "exports/customers.csv": "cust_no,country,remarks,since,email,iban\n17,DE,,02.03.2024,ann@example.com,DE0212\n",
    "logs/access.log": '10.0.0.1 - - [02/Mar/2024:10:00:00 +0000] "GET / HTTP/1.1" 200 512\n',
    "orders.csv": ORDERS,
    "orders/march.csv": ORDERS,
    "orders.py": read_blocks(ROOT / "docs" / "plugins" / "programs.md", "python")[0],
    "orders.xml": '<orders><order id="1"><region>eu</region></order></orders>',
    "sales/march.csv": SALES,
    "stations.json": '{"data": {"items": [{"name": "JFK"}]}}',
} | dict.fromkeys(
    ("data/sales/march.jsonl", "in/orders.jsonl", "in/orders/march.jsonl", "logs/app.jsonl"),
    json.dumps(ORDER) + "\n",
)
PAGES = {
    "/": ("text/html", '<a href="/category/tea">Tea</a>'),
    "/category/tea": (
        "text/html",
        '<li class="product"><h2><a href="/products/tea">Tea</a></h2><p class="price">9.50</li><table><tr><td>Tea',
    ),
    "/products/tea": (
        "text/html",
        (
            '<h1>Tea</h1><p class="price">9.50</p><p class="sku">T-1</p><p class="stock">3</p>'
            '<div class="gallery"><img src="/tea.png"></div><a class="manual" href="/tea.pdf">Manual</a>'
        ),
    ),
    "/tea.png": ("image/png", "a picture"),
    "/tea.pdf": ("application/pdf", "%PDF-1.4"),
    "/login": ("text/html", '<form method="post"><input name="user"><input type="password" name="password"></form>'),
    "/robots.txt": ("text/plain", ""),
    "/feed.xml": ("text/xml", '<rss version="2.0"><channel><item><guid>1</guid></item></channel></rss>'),
}


def write_files(root: Path) -> None:
    shutil.copytree(ROOT / "examples" / "data", root / "data")
    for name, text in FILES.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    with (root / "orders/march.avro").open("wb") as file:
        fastavro.writer(file, {"type": "record", "name": "order", "fields": [{"name": "id", "type": "long"}]}, [ORDER])
    workbook: Any = openpyxl.Workbook()
    for row in (ORDER.keys(), ORDER.values()):
        workbook.active.append(list(row))
    (root / "reports").mkdir()
    workbook.save(root / "reports/march.xlsx")


async def handle_site_request(request: web.Request) -> web.Response:
    if (request.method, request.path) == ("POST", "/login"):
        return web.Response(status=303, headers={"Location": "/", "Set-Cookie": "session=guest"})
    if request.path in PAGES:
        kind, text = PAGES[request.path]
        return web.Response(text=text, content_type=kind)
    if request.path.startswith("/reports"):
        return web.json_response({"id": 1, "status": "DONE", "url": str(request.url.with_path("/orders"))})
    if request.path == "/oauth/token":
        return web.json_response({"access_token": "guest"})
    if request.path == "/pages":
        more = {"meta": {"next_cursor": "2"}, "paging": {"next": f"{request.url}?cursor=2"}}
        return web.json_response({"items": [{"id": 2}]} if request.query else {"items": [ORDER], **more})
    return web.json_response([ORDER] if request.query.get("page", "1") == "1" else [])


def fill_mysql(base: ScratchDatabase) -> None:
    """The user `reader` has the password `guest`."""
    base.run(
        "CREATE TABLE orders (id int PRIMARY KEY, updated_at datetime)",
        "INSERT INTO orders VALUES (1, '2024-03-02 10:00')",
        "GRANT ALL ON *.* TO reader@localhost IDENTIFIED BY 'guest'",
    )


def fill_postgresql(url: str) -> None:
    with connect_session(url) as session:
        for table in ("orders", "events", "countries", "customers", "audit_log"):
            session.run(f"CREATE TABLE {table} (id int PRIMARY KEY, email text, updated_at timestamptz DEFAULT now())")
            session.run(f"INSERT INTO {table} VALUES (1, 'ann@example.org')")


def fill_mongodb(url: str) -> None:
    """The user `reader` has the password `guest`."""
    with MongoClient[dict[str, Any]](url, directConnection=True) as client:
        client.admin.command("createUser", "reader", pwd="guest", roles=["readAnyDatabase"])
        client.docs.orders.insert_one(dict(ORDER))


def fill_redis(url: str) -> None:
    """The user `collect` has the password `guest`."""
    with Redis.from_url(url) as client:
        client.acl_setuser("collect", enabled=True, passwords="+guest", keys=["*"], categories=["+@all"])
        client.xadd("orders", {"id": 1})
        client.set("session:1", "ann")


async def fill_rabbitmq(url: str) -> None:
    shipping = ScratchQueue(url)
    async with shipping.open_channel() as channel:
        await channel.exchange_declare("shop", exchange_type="topic")
        await channel.queue_bind(shipping.name, "shop", "orders.eu")
        await channel.queue_declare("orders", durable=True)
        await channel.basic_publish(json.dumps(ORDER).encode(), routing_key="orders")
