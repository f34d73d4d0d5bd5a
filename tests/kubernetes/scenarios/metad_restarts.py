"""Each pod of metad is deleted in turn, and commands pause for less than 10 s."""

import time
from concurrent.futures import ThreadPoolExecutor

from cluster.cluster import Cluster
from cluster.common import Failure, expect, say
from cluster.release import kubectl

from .workload import Workload

PAUSE_SECONDS_MAX = 10


def replace(cluster: Cluster, pod: str) -> None:
    kubectl("delete", "pod", pod)
    cluster.release.wait_until_healthy()


def longest_pause(cluster: Cluster, volume: str, pod: str) -> float:
    """Changes a label continuously while a pod is replaced. Returns the longest time between two successes."""
    longest, last_success = 0.0, time.monotonic()
    with ThreadPoolExecutor(1) as background:
        replacement = background.submit(replace, cluster, pod)
        is_last = False
        while not is_last:
            is_last = replacement.done()
            try:
                cluster.release.ubsctl("volume", "label", volume, f"probe={time.monotonic_ns()}")
            except Failure as failure:
                if is_last:
                    raise
                say(f"a command failed and is repeated: {failure}")
            else:
                longest = max(longest, time.monotonic() - last_success)
                last_success = time.monotonic()
            time.sleep(0.2)
        replacement.result()
    return longest


def run(cluster: Cluster, workload: Workload) -> None:
    writer = workload.writer("data")
    waiting = {1, 2, 3}
    while waiting:
        # The leader goes first, so that at least one deletion causes an election.
        leader = cluster.release.ubsctl("status")["leader"]["id"]
        member = leader if leader in waiting else min(waiting)
        waiting.remove(member)
        pod = f"metad-{member - 1}"
        pause = longest_pause(cluster, writer.volume, pod)
        say(f"without {pod}, {'the leader' if member == leader else 'a follower'}, commands paused for {pause:.1f} s")
        expect(pause < PAUSE_SECONDS_MAX, f"the limit for the pause is {PAUSE_SECONDS_MAX} s")
    writer.finish()
