"""Simulated hosts: Linux network namespaces on one bridge. Requires root and iproute2."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from random import SystemRandom
from secrets import token_hex

import pytest


@dataclass(frozen=True)
class Host:
    """A network namespace."""

    namespace: str
    interface: str
    """The bridge's end of the veth pair."""

    @property
    def prefix(self) -> tuple[str, ...]:
        """The prefix that runs a command on this host, keeping its process id."""
        return "ip", "netns", "exec", self.namespace

    @contextmanager
    def partitioned(self) -> Iterator[None]:
        """Silently drop all traffic to and from this host."""
        _ip("link", "set", self.interface, "down")
        try:
            yield
        finally:
            _ip("link", "set", self.interface, "up")


@dataclass(frozen=True)
class Network:
    """Two hosts, and the address at which both reach this machine."""

    address: str
    subnet: str
    hosts: tuple[Host, Host]


@pytest.fixture
def network() -> Iterator[Network]:
    """Two hosts that reach this machine, and that can be cut off."""
    if shutil.which("ip") is None:
        pytest.skip("network namespaces require ip from iproute2")
    if os.geteuid() != 0:
        pytest.skip("network namespaces require root")
    with ExitStack() as stack:
        try:
            created = _create_network(stack)
        except subprocess.CalledProcessError as error:
            pytest.skip(f"cannot create network namespaces: {error.stderr.strip()}")
        yield created


def _create_network(stack: ExitStack) -> Network:
    name = f"bq{token_hex(4)}"
    # 198.18.0.0/15 is reserved for network tests.
    prefix = f"198.{SystemRandom().choice((18, 19))}.{SystemRandom().randrange(256)}"
    _ip("link", "add", name, "type", "bridge")
    stack.callback(_ip, "link", "del", name)
    _ip("address", "add", f"{prefix}.1/24", "dev", name)
    _ip("link", "set", name, "up")
    first, second = (
        _create_host(stack, name, letter, f"{prefix}.{number}/24") for number, letter in enumerate("ab", 2)
    )
    return Network(f"{prefix}.1", f"{prefix}.0/24", (first, second))


def _create_host(stack: ExitStack, bridge: str, letter: str, address: str) -> Host:
    host = Host(f"{bridge}{letter}", f"{bridge}{letter}")
    _ip("netns", "add", host.namespace)
    stack.callback(_ip, "netns", "del", host.namespace)
    _ip("link", "add", host.interface, "type", "veth", "peer", "name", "eth0", "netns", host.namespace)
    # Delete it explicitly, because the kernel removes a namespace asynchronously.
    stack.callback(_ip, "link", "del", host.interface)
    _ip("link", "set", host.interface, "master", bridge, "up")
    for arguments in (
        ["address", "add", address, "dev", "eth0"],
        ["link", "set", "eth0", "up"],
        ["link", "set", "lo", "up"],
    ):
        _ip("-n", host.namespace, *arguments)
    return host


def _ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True, text=True)
