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

from .workload import Workload, delete_workload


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
    importlib.import_module(f"scenarios.{name.replace('-', '_')}").run(cluster, Workload(cluster, name))
    clean_up(cluster, name)


def clean_up(cluster: Cluster, name: str) -> None:
    delete_workload(cluster, name)
    cluster.release.wait_until_healthy()


def main(setup: Setup) -> int:
    say(f"starting the cluster; its logs are in {setup.logs}")
    say(f"the sidecars are those in {setup.real_sidecars}" if setup.real_sidecars else "the sidecars are stand-ins")
    try:
        cluster = Cluster(setup)
    except Failure as failure:
        say(f"FAILED to start the cluster: {failure}")
        return 1
    if not passes(cluster, "helm-install", partial(install, cluster)):
        return 1
    results = dict.fromkeys(setup.scenarios, "not run")
    for name in results:
        if passes(cluster, name, partial(run_scenario, cluster, name)):
            results[name] = "passed"
            continue
        results[name] = "FAILED"
        if not passes(cluster, f"{name}-cleanup", partial(clean_up, cluster, name)):
            break
    for name, result in results.items():
        say(f"{result:8} {name}")
    return 0 if all(result == "passed" for result in results.values()) else 1


if os.getpid() != 1:
    sys.exit("this must be the first process of a PID namespace; use tests/kubernetes/run.sh")
sys.exit(main(pickle.loads(Path(sys.argv[1]).read_bytes())))
