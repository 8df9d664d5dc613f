"""Which code may get rows whose results are discarded, and that nothing of it stays behind."""

import gc
import weakref

import pytest

from collect_node.schema.code import CodeBundle
from plugins.catalog.capabilities import DisposableState
from plugins.transforms.disposable_code import is_self_contained, prepare_private_copy
from plugins.transforms.sent_code import SentCode


def build_bundle(text: str, helper: str = "") -> CodeBundle:
    files = {"stripe.py": text, "shop/helper.py": helper}
    return CodeBundle(function="stripe.py:count", tenant="default", digest="0" * 16, files=files)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("import re, pyarrow.compute as pc", True),
        ("from urllib import parse", True),
        ("from shop.helper import seen", True),
        ("from urllib import request", False),
        ("import redis", False),
        ("import random", False),
        ("import stripe", False),
        ("def count(): import sqlite3", False),
        ("log = open('seen')", False),
        ("def", False),
    ],
)
def test_code_that_reaches_beyond_its_modules_is_recognised(text: str, *, expected: bool) -> None:
    assert is_self_contained(build_bundle(text)) is expected
    assert is_self_contained(build_bundle("", helper=text)) is expected


def test_a_private_copy_lives_as_long_as_its_state() -> None:
    bundle = build_bundle("def count(): from shop.helper import ids; return next(ids)", "ids = iter(range(9))")
    usual = SentCode(bundle).load_function()
    for number in range(2):
        state = DisposableState()
        with state.cleanup:
            assert [prepare_private_copy(bundle, state)()() for _ in range(3)] == [0, 1, 2]
            function = weakref.ref(prepare_private_copy(bundle, state)())
        gc.collect()
        assert function() is None
        assert usual() == number
