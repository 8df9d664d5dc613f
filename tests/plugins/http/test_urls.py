"""The short way to parse a plain URL."""

import random

from plugins.http.urls import parse_url, set_params


def test_a_plain_url_is_read_like_any_other() -> None:
    """A fragment is never sent, but it takes a URL the long way."""
    rng = random.Random(1)
    for _ in range(2000):
        origin = rng.choice(["http://a.org", "https://A.org:443", "http://a.org:80", "http://127.0.0.1:8080"])
        text = origin + "/" + "".join(rng.choices("ab/./?=&,:~-_% ", k=rng.randrange(9)))
        assert str(set_params(parse_url(text), [])) == str(parse_url(f"{text}#x")), text
