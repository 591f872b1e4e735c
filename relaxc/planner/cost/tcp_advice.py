"""Recommends more connections or other TCP settings for long messages on a link that loses packets."""

from __future__ import annotations

from pathlib import Path

from relaxc.planner.cost.network import Network

SETTING = Path("/proc/sys/net/ipv4/tcp_congestion_control")
BBR = "bbr"
WORTHWHILE = 0.8
"""Several connections are recommended if a message takes at most this share of its time over one connection."""


def congestion_control() -> str:
    """The algorithm that TCP uses on this machine, or "" if it is unknown."""
    try:
        return SETTING.read_text().strip()
    except OSError:
        return ""


def advice(network: Network) -> list[str]:
    """Advice for the user, in lines. Empty if one connection uses the link well, or if the losses are unknown."""
    count = network.best_connections()
    share = network.connections.get(count, 1.0)
    if share > WORTHWHILE:
        return []
    cause = f"the network loses {100 * network.loss:.2g} % of its packets" if network.loss else "one connection is slow"
    faster, clause = f"{1 / share:.2g} times as fast", f"cluster {{ connections = {count} }}"
    lines = [f"{cause}: with {count} TCP connections, long messages are {faster}. Write {clause} into the spec."]
    if (current := congestion_control()) != BBR:
        setting = f"modprobe tcp_bbr; sysctl -w net.ipv4.tcp_congestion_control={BBR}"
        replaced = f" in place of {current}" if current else ""
        lines.append(
            f"Or use the congestion control {BBR}{replaced}, which often helps as much. On all nodes: {setting}"
        )
    return lines
