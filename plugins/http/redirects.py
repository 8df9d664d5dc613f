"""Decides which redirects are followed, and what their targets may see, for every plugin that sends HTTP requests.

Credentials stay at the origin of a request. Another origin gets neither its headers nor its body, and no address that
contains a secret which is bound to other hosts.
"""

from collections.abc import Mapping

from msgspec.structs import replace
from yarl import URL

from collect_node._plugin.context import SecretHosts
from collect_node._plugin.hosts import is_allowed_host, normalize_host
from collect_node.plugin import Permanent
from plugins.http.request import HttpRequest
from plugins.http.urls import is_same_origin, resolve_link
from plugins.shared.options.masking import mask_text

REDIRECT_STATUSES = frozenset({301, 302, 303, 307, 308})
MAX_REDIRECTS = 5
MAX_BROWSER_REDIRECTS = 10
"""The most redirects in a row. A login through another server takes more than an ordinary request."""

_TRANSFER_HEADERS = frozenset({"accept-encoding", "range"})
"""These select the bytes of a download, so the host that finally serves it needs them."""
_REMEDY = "use the final address instead"


def is_redirect(status: int, headers: Mapping[str, str]) -> bool:
    return status in REDIRECT_STATUSES and "Location" in headers


def build_redirect(
    request: HttpRequest, status: int, location: str, *, secrets: SecretHosts, as_browser: bool = False
) -> HttpRequest:
    """Build the request that follows a redirect.

    Args:
        request: The request that was redirected.
        status: The status of the redirect.
        location: Its header Location.
        secrets: The secrets of the plugin, with the hosts to which they are bound.
        as_browser: Also follow the redirects on which web sites rely: from a form to a page, and from HTTPS to HTTP.

    Raises:
        Permanent: The redirect must not be followed.

    """
    target = _resolve_location(request.url, location)

    def build_refusal(problem: str) -> Permanent:
        return Permanent(
            f"{request}: redirect to {request.describe_target(target)} {problem}; {_REMEDY}", code="redirects"
        )

    drops_tls = (request.url.scheme, target.scheme) == ("https", "http")
    if target.scheme not in ("http", "https") or (drops_tls and not as_browser):
        raise build_refusal("is refused, because it drops TLS or leaves HTTP")

    redirected = replace(request, url=target)
    if request.method != "GET" and status not in (307, 308):  # only these keep the method and the body
        if not as_browser:
            raise build_refusal(f"would turn {request.method} into GET")
        headers = {name: value for name, value in request.headers.items() if name.lower() != "content-type"}
        redirected = replace(redirected, method="GET", headers=headers, body=None)

    if not is_same_origin(request.url, target):
        if redirected.body is not None:
            raise build_refusal("is refused, because the body may hold credentials")
        headers = {name: value for name, value in request.headers.items() if name.lower() in _TRANSFER_HEADERS}
        redirected = replace(redirected, headers=headers)

    # Many servers keep the query in a redirect.
    if has_foreign_secret(target, "\n".join(redirected.headers.values()), secrets):
        raise Permanent(
            f"{request}: the redirect to another host is refused, because its address contains a secret that may not "
            f"go there; {_REMEDY}",
            code="secret",
        )
    return redirected


def build_loop_error(request: str, limit: int) -> Permanent:
    return Permanent(f"{request}: more than {limit} redirects; {_REMEDY}", code="redirects")


def has_foreign_secret(url: URL, content: str, secrets: SecretHosts) -> bool:
    """Check whether a URL, or the content that is sent to it, has a secret which is bound to other hosts."""
    host = normalize_host(url.raw_host or "")
    foreign = frozenset(
        value for value, hosts in secrets.items() if hosts is not None and not is_allowed_host(host, hosts)
    )
    text = f"{url}\n{content}"
    return mask_text(text, foreign) != text


def _resolve_location(url: URL, location: str) -> URL:
    """Return the target of a redirect. Raises Permanent if it is not a URL with a valid host."""
    try:
        target = resolve_link(url, location)
        if target.scheme in ("http", "https"):
            normalize_host(target.raw_host or "")
    except ValueError:
        raise Permanent(
            f"{url.host} redirects to an address without a valid host; set the final address in the task", code="url"
        ) from None
    return target
