"""Emulate a WAN between regions without netem: packets are delayed, lost or held back.

Each node's namespace has a tun device, `wan`, which its routes to other regions use. A separate process, `python -m
tests.scenarios.wan`, holds all these devices and forwards each packet when it is due. It reads commands, one per line:
`delay SECONDS`, `loss SHARE`, `hold`, `release`, `count`. It answers each with one line once the command is in force,
and exits at the end of its input.
"""

import ctypes
import fcntl
import heapq
import ipaddress
import itertools
import json
import os
import random
import select
import struct
import subprocess
import sys
import time
from collections.abc import Mapping
from typing import NamedTuple

DEVICE = "wan"
TUN = "/dev/net/tun"

_TUNSETIFF = 0x400454CA  # linux/if_tun.h, as are the flags
_IFF_TUN, _IFF_NO_PI = 0x0001, 0x1000
_CLONE_NEWNET = 0x40000000  # linux/sched.h
_MAX_PACKET_BYTES = 1 << 16


class WanLink:
    """Decides when each packet arrives. It does no I/O; times are seconds of any clock."""

    def __init__(self, delay: float, loss: float, rng: random.Random) -> None:
        self.delay, self.loss, self.held = delay, loss, False
        self.packets = self.octets = self.lost = 0
        self._rng = rng
        self._numbers = itertools.count()
        self._queue: list[tuple[float, int, bytes, int]] = []

    def put(self, packet: bytes, to: int, now: float) -> None:
        """`to`: whatever `pop_due` is to say of it. A packet of a shorter delay overtakes those of a longer one."""
        self.packets += 1
        self.octets += len(packet)
        if self._rng.random() < self.loss:
            self.lost += 1
        else:
            heapq.heappush(self._queue, (now + self.delay, next(self._numbers), packet, to))

    def pop_due(self, now: float) -> list[tuple[bytes, int]]:
        arrived = []
        while not self.held and self._queue and self._queue[0][0] <= now:
            _, _, packet, to = heapq.heappop(self._queue)
            arrived.append((packet, to))
        return arrived

    def seconds_until_due(self, now: float) -> float | None:
        """Seconds until the next packet is due; None where none will be."""
        return None if self.held or not self._queue else max(0.0, self._queue[0][0] - now)

    def execute_command(self, line: str) -> str:
        """The answer to one line."""
        match line.split():
            case ["delay", seconds]:
                self.delay = float(seconds)
            case ["loss", share]:
                self.loss = float(share)
            case ["hold"]:
                self.held = True
            case ["release"]:
                self.held = False
            case ["count"]:
                return json.dumps(TrafficCount(self.packets, self.octets, self.lost))
            case _:
                raise ValueError(line)
        return "done"


class TrafficCount(NamedTuple):
    """What was sent on the way so far, and how many of these packets were lost."""

    packets: int
    octets: int
    lost: int


# ---- the process


def _attach_device(namespace: str) -> int:
    """The device of this namespace, which the process is in from now on."""
    libc = ctypes.CDLL(None, use_errno=True)
    space = os.open(f"/run/netns/{namespace}", os.O_RDONLY)
    if libc.setns(space, _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), f"cannot enter {namespace}")
    os.close(space)
    device = os.open(TUN, os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), _IFF_TUN | _IFF_NO_PI))
    return device


def _read_packets(device: int, way: WanLink, outs: Mapping[bytes, int]) -> None:
    """All that has been sent into this device. What is not for a node (a router solicitation, say) is dropped."""
    now = time.monotonic()
    while True:
        try:
            packet = os.read(device, _MAX_PACKET_BYTES)
        except BlockingIOError:
            return
        out = outs.get(packet[16:20]) if packet[0] >> 4 == ipaddress.IPV4LENGTH // 8 else None
        if out is not None:
            way.put(packet, out, now)


def _forward_packets(way: WanLink, namespaces: Mapping[str, str]) -> None:
    """`namespaces`: by the address of the node there."""
    outs = {ipaddress.ip_address(host).packed: _attach_device(name) for host, name in namespaces.items()}
    print("ready", flush=True)
    while True:
        ready, _, _ = select.select([0, *outs.values()], [], [], way.seconds_until_due(time.monotonic()))
        for device in ready:
            if device:
                _read_packets(device, way, outs)
            elif not (line := sys.stdin.readline()):
                return
            else:
                print(way.execute_command(line), flush=True)
        for packet, out in way.pop_due(time.monotonic()):
            os.write(out, packet)


# ---- its caller


class Wan:
    """The process, for the nodes in these namespaces (by address)."""

    def __init__(self, namespaces: Mapping[str, str], *, delay: float, loss: float, seed: int) -> None:
        facts = json.dumps({"namespaces": namespaces, "delay": delay, "loss": loss, "seed": seed})
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.scenarios.wan", facts],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._read_answer()

    def set_delay(self, seconds: float) -> None:
        """Of all that is sent from now on, one way."""
        self._send_command(f"delay {seconds}")

    def set_loss(self, share: float) -> None:
        self._send_command(f"loss {share}")

    def hold(self) -> None:
        """From when this returns on nothing arrives; what is sent waits."""
        self._send_command("hold")

    def release(self) -> None:
        """What waits arrives at once, as far as its delay is over."""
        self._send_command("release")

    def count_traffic(self) -> TrafficCount:
        return TrafficCount(*json.loads(self._send_command("count")))

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()

    def _send_command(self, line: str) -> str:
        assert self._process.stdin is not None
        print(line, file=self._process.stdin, flush=True)
        return self._read_answer()

    def _read_answer(self) -> str:
        assert self._process.stdout is not None
        answer = self._process.stdout.readline().strip()
        assert answer, f"the way between regions ended: {self._process.poll()}"
        return answer


def main(facts: str) -> None:
    given = json.loads(facts)
    _forward_packets(WanLink(given["delay"], given["loss"], random.Random(given["seed"])), given["namespaces"])


if __name__ == "__main__":
    main(sys.argv[1])
