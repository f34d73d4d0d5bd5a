"""Starts the cluster, installs the chart and runs the scenarios, in the namespaces that cluster/__main__.py created."""

import importlib
import os
import pickle
import sys
import time
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path

from cluster.cluster import Cluster
from cluster.common import Failure, say
from cluster.setup import Setup

from .workload import Workload


def passes(cluster: Cluster, name: str, step: Callable[[], None]) -> bool:
    begin = time.monotonic()
    say(f"{name}: started")
    try:
        step()
    except Exception as error:  # noqa: BLE001 (the state of the cluster is needed for every kind of failure)
        say(f"{name}: FAILED: {error if isinstance(error, Failure) else traceback.format_exc()}")
        cluster.describe(name)
        return False
    say(f"{name}: passed in {time.monotonic() - begin:.0f} s")
    return True


def install(cluster: Cluster) -> None:
    cluster.release.install()
    cluster.release.wait_until_healthy()


def run_scenario(cluster: Cluster, name: str) -> None:
    workload = Workload(cluster, name)
    importlib.import_module(f"scenarios.{name.replace('-', '_')}").run(cluster, workload)
    workload.delete()
    cluster.release.wait_until_healthy()


def main(setup: Setup) -> int:
    say(f"starting the cluster; its logs are in {setup.logs}")
    try:
        cluster = Cluster(setup)
    except Failure as failure:
        say(f"FAILED to start the cluster: {failure}")
        return 1
    steps = [("helm-install", partial(install, cluster))]
    steps += [(name, partial(run_scenario, cluster, name)) for name in dict.fromkeys(setup.scenarios)]
    for position, (name, step) in enumerate(steps):
        if not passes(cluster, name, step):
            say(f"FAILED: {name}; not run: {' '.join(later for later, _ in steps[position + 1 :]) or 'nothing'}")
            return 1
    say(f"passed: {' '.join(setup.scenarios)}")
    return 0


if os.getpid() != 1:
    sys.exit("this must be the first process of a PID namespace; use tests/kubernetes/run.sh")
sys.exit(main(pickle.loads(Path(sys.argv[1]).read_bytes())))
