"""Finds a cluster's leader and waits for it. Below level `linear`, the coordinator stands in."""

import re
import time
from collections.abc import Callable, Sequence

from .servers import READY_WITHIN, ask, info_number, leadership, linear_group

POLL_SECONDS = 0.02


def until(what: str, is_so: Callable[[], bool], seconds: float = READY_WITHIN) -> None:
    """Polls a condition. A node that cannot answer yet counts as "no"."""
    deadline, last_error = time.monotonic() + seconds, ""
    while time.monotonic() < deadline:
        try:
            if is_so():
                return
        except (OSError, RuntimeError) as error:
            last_error = f" ({error})"
        time.sleep(POLL_SECONDS)
    raise TimeoutError(f"timed out after {seconds:.0f} s waiting until {what}{last_error}")


def await_leader(ports: Sequence[int], seconds: float = READY_WITHIN) -> int:
    """Returns the leader's port, once one of these nodes leads."""
    claims: dict[int, int] = {}

    def has_leader() -> bool:
        claims.update((port, leadership(port)) for port in ports)
        return any(claims.values())

    until(f"a node on ports {list(ports)} leads", has_leader, seconds)
    return max(claims, key=lambda port: claims[port])


def await_stable(ports: Sequence[int]) -> None:
    """Waits until all nodes agree on the leader and have caught up, so that any one may fail."""
    until(
        "all nodes are ready",
        lambda: all("cluster_state:ok" in ask(port, "CLUSTER", "INFO") for port in ports),
    )
    if not linear_group(ports[0]):
        until("the coordinator is settled", lambda: has_settled_coordinator(ports))
        return
    until("all nodes follow one leader", lambda: has_common_leader(ports))
    committed = max(int(linear_group(port)["commit_index"]) for port in ports)
    until(
        "all replicas have caught up",
        lambda: all(int(linear_group(port)["last_index"]) >= committed for port in ports),
    )


def await_balanced_leaders(ports: Sequence[int]) -> None:
    """Waits until nodes of equal weight lead as many shards each, give or take one."""

    def is_balanced() -> bool:
        views = [ask(port, "INFO", "linear") for port in ports]
        led = [view.count(",role=leader,") for view in views]
        groups = len(re.findall(r"\nlinear_group\d", views[0]))
        return sum(led) == groups and max(led) - min(led) <= 1

    until("the leaders are balanced", is_balanced)


def has_common_leader(ports: Sequence[int]) -> bool:
    groups = [linear_group(port) for port in ports]
    return (
        all(group and group["amnesiac"] == "0" for group in groups)
        and sorted(group["role"] for group in groups) == ["follower"] * len(ports[1:]) + ["leader"]
        and len({(group["term"], group["leader"]) for group in groups}) == 1
    )


def has_settled_coordinator(ports: Sequence[int]) -> bool:
    fields = ("loading", "recovering_vnodes", "vnodes_unsettled")
    if any(info_number(port, field) for port in ports for field in fields):
        return False
    coordinated = [info_number(port, "vnodes_coordinated") for port in ports]
    return sum(coordinated) == max(coordinated) == info_number(ports[0], "vnodes")
