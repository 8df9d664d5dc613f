"""The settings of the mesh that concern sites."""

from typing import Annotated
from urllib.parse import urlsplit

from msgspec import Meta

from collect_node._plugin.hosts import InvalidHost, parse_hosts
from collect_node.schema.spec import Bytes, PerSecond, Timeout
from node.config.setting import Setting

MAX_URLS = 16
MAX_URL_LENGTH = 255
_Url = Annotated[str, Meta(extra_json_schema={"format": "uri", "pattern": "^https://"})]
Urls = Annotated[list[_Url], Meta(max_length=MAX_URLS)]


def check_urls(urls: list[str]) -> None:
    """Raise ValueError unless sites can dial each URL."""
    for url in urls:
        try:
            parts = urlsplit(url)
            is_plain = url.isascii() and url.isprintable() and set(url).isdisjoint("?#@, ") and parts.port != 0
            is_valid = is_plain and parts.scheme == "https" and parts.hostname and parse_hosts(url)
        except (ValueError, InvalidHost):
            is_valid = False
        if not is_valid or len(url) > MAX_URL_LENGTH:
            raise ValueError("sites need an HTTPS address without user or query, such as https://hq.example.com:8743")


URLS: Setting[list[str]] = Setting(
    "sites.urls",
    Urls,
    [],
    "The HTTPS addresses that sites dial, such as that of a load balancer. By default, those of the nodes.",
    check=check_urls,
    title="Addresses for sites",
)
INTERVAL = Setting(
    "sites.interval",
    Timeout,
    2.0,
    "The shortest time between two reports of a site. Commands reach a site with its next report. The time grows "
    "by one second for every 25 sites, up to a minute.",
    title="Report interval of sites",
)
OFFLINE_AFTER = Setting(
    "sites.offline_after",
    Timeout,
    30.0,
    "A site is offline if it was not seen for this long, and has missed three reports. Only then may a restored "
    "disk image on the same computer take its place.",
    title="Sites are offline after",
)
REQUEST_RATE = Setting(
    "sites.request_rate", PerSecond, 200.0, "Requests that one site may send to one node.", title="Requests of a site"
)
BYTE_RATE = Setting(
    "sites.bytes_per_second",
    Bytes,
    64 << 20,
    "Bytes that one site may send to one node in a second, after compression.",
    title="Bandwidth of a site",
)
MAX_BODY = Setting(
    "sites.max_body", Bytes, 64 << 20, "The largest request that a site may send.", title="Largest request of a site"
)
SETTINGS = (URLS, INTERVAL, OFFLINE_AFTER, REQUEST_RATE, BYTE_RATE, MAX_BODY)
