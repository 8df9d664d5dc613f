"""Encodes packets: a version byte, then one MessagePack array (boot, incarnation, address, messages).

The decoder skips messages of unknown kinds and reads the rest of the packet (`gossip.versions`).
"""

from typing import Annotated

import msgspec

from gossip.errors import Malformed
from gossip.identity import Boot
from gossip.messages import NEWEST_KIND, Address, BootNumber, Incarnation, Message

VERSION = 1
MAX_PACKET = 60 * 1024
"""The size limit of any packet, including a part of a member list. The transport refuses messages above 64 KiB."""


class Packet(msgspec.Struct, frozen=True, array_like=True):
    """A decoded gossip packet. Its header describes the sender, so that any receiver can answer it."""

    boot: BootNumber
    incarnation: Incarnation
    address: Address
    messages: list[Message]


class _RawPacket(msgspec.Struct, frozen=True, array_like=True):
    """A packet whose messages are still encoded."""

    boot: BootNumber
    incarnation: Incarnation
    address: Address
    messages: list[msgspec.Raw]


class _TaggedMessage(msgspec.Struct, frozen=True, array_like=True):
    """Any message, of which only the tag is read."""

    kind: Annotated[int, msgspec.Meta(ge=1)]


_decoder = msgspec.msgpack.Decoder(Packet)
_raw_decoder = msgspec.msgpack.Decoder(_RawPacket)
_message_decoder: "msgspec.msgpack.Decoder[Message]" = msgspec.msgpack.Decoder(Message)
_tag_decoder = msgspec.msgpack.Decoder(_TaggedMessage)
encode = msgspec.msgpack.Encoder().encode


def encode_header(boot: Boot, incarnation: int, address: str) -> bytes:
    """Return the bytes that begin every packet of this sender until its boot, incarnation or address changes."""
    return bytes([VERSION, 0x94]) + encode(boot) + encode(incarnation) + encode(address)  # 0x94: an array of four


def encode_packet(header: bytes, parts: list[bytes]) -> bytes:
    """Build a packet from a header and messages that are already encoded. Gossip is encoded once and sent often."""
    count = len(parts)
    # MessagePack's prefix of an array: one byte for up to 15 items, otherwise three.
    array = bytes((0x90 | count,)) if count < 16 else b"\xdc" + count.to_bytes(2, "big")
    return b"".join((header, array, *parts))


def decode_packet(payload: bytes) -> Packet:
    """Decode a packet. Raises Malformed, and nothing else, for bytes that `encode_packet` does not produce."""
    if len(payload) > MAX_PACKET:
        raise Malformed(f"packet of {len(payload)} bytes; {MAX_PACKET} are allowed")
    if not payload or payload[0] != VERSION:
        raise Malformed(f"packet version {payload[:1].hex() or 'absent'}; this node speaks {VERSION}")
    try:
        return _decoder.decode(memoryview(payload)[1:])
    except msgspec.ValidationError as error:
        return _decode_known_messages(payload, error)
    except (ValueError, RecursionError) as error:
        raise Malformed(str(error)) from None


def _decode_known_messages(payload: bytes, reason: msgspec.ValidationError) -> Packet:
    """Decode the packet without its messages of unknown kinds. Raises Malformed with `reason` if there are none."""
    try:
        raw = _raw_decoder.decode(memoryview(payload)[1:])
        known = [part for part in raw.messages if _tag_decoder.decode(part).kind <= NEWEST_KIND]
        if len(known) == len(raw.messages):
            raise Malformed(str(reason)) from None
        return Packet(raw.boot, raw.incarnation, raw.address, [_message_decoder.decode(part) for part in known])
    except (ValueError, RecursionError) as error:
        raise Malformed(str(error)) from None
