"""Feed hostile input to each decoder and parser: a short, deterministic version of `make fuzz`."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossip.codec import decode_packet
from node.core.protocol import messages
from node.spec.check import SpecChecker
from state import envelope
from tests.fuzz.corpus import VALID_INPUTS, draw_input
from tests.fuzz.targets import TARGETS
from tests.node.fake_plugins import make_spec_context, registry

COSTLY = {"acceptance": 20, "toml": 60}


def test_the_valid_inputs_decode() -> None:
    """Else nothing beyond the first check would ever be reached."""
    for data in VALID_INPUTS["message"]:
        assert messages.encode_message(messages.decode_message(data)) == data
    for data in VALID_INPUTS["gossip"]:
        assert decode_packet(data).messages
    for data in VALID_INPUTS["envelopes"]:
        assert envelope.decode_envelope(data).seq == 1
    checker = SpecChecker(registry(), make_spec_context())
    for data in VALID_INPUTS["spec"]:
        assert checker.check_line(data).data


@pytest.mark.costly
@pytest.mark.parametrize("name", sorted(TARGETS))
def test_a_target_raises_only_its_documented_error(name: str) -> None:
    rng, target = random.Random(name), TARGETS[name]
    for _ in range(COSTLY.get(name, 400)):
        data = draw_input(name, rng)
        try:
            target(data)
        except BaseException as error:
            pytest.fail(f"{name}: {data[:300]!r}: {type(error).__name__}: {error}")


@pytest.mark.costly
@pytest.mark.parametrize("name", sorted(set(TARGETS) - set(COSTLY)))
@settings(max_examples=60)
@given(data=st.binary(max_size=120))
def test_a_target_survives_arbitrary_bytes(name: str, data: bytes) -> None:
    TARGETS[name](data)


@pytest.mark.parametrize(
    ("name", "data"),
    [
        # a lone surrogate as a name, and unknown fields nested beyond any recursion
        ("hello", b"\x93\x01\x01\x97\xc4\x28" + b"a" * 40 + b"\x00\xa3\xed\xa0\x80\xa0\xa0\xa0\xc2"),
        ("hello", b"\x94\x01\x01\x97\xc4\x28" + b"a" * 40 + b"\x00\xa0\xa0\xa0\xa0\xc2" + b"\x91" * 3000),
        ("rosters", b"\x92\x01\x91\x97\xc4\x28" + b"a" * 40 + b"\x00\xa3\xed\xa0\x80\xa0\xa0\xa0\xc2"),
        ("envelopes", b"\x96\x01\x93\x01\xa3a.1\x01\xa3a.1\x01\xc4\x02xx" + b"\x91" * 3000),
    ],
)
def test_inputs_that_once_failed_now_pass(name: str, data: bytes) -> None:
    TARGETS[name](data)
