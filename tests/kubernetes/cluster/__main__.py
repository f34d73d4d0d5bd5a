"""Prepares the programs and images, runs the scenarios in new namespaces, and cleans up. run.sh starts it."""

import argparse
import os
import pickle
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from scenarios import SCENARIOS

from . import machine
from .common import REPOSITORY, TESTS, Failure, Unsupported, run, say
from .downloads import download
from .images import write_images
from .setup import LOOP_DEVICES_PER_NODE, NODES, Setup

TARGET = REPOSITORY / os.environ.get("CARGO_TARGET_DIR", "target")
TEMPORARY = Path(os.environ.get("TMPDIR") or "/var/tmp")
SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)


def build_programs() -> Path:
    if "UBS_PROGRAMS" in os.environ:
        return Path(os.environ["UBS_PROGRAMS"]).resolve()
    subprocess.run([os.environ.get("CARGO", "cargo"), "build", "-q", "--workspace", "--bins"], cwd=REPOSITORY, check=True)
    return TARGET / "debug"


def build_old_programs() -> Path:
    """Returns the directory with the programs of release 0.3. Its name is their commit."""
    return Path(subprocess.check_output([REPOSITORY / "tests/upgrade/build.sh", "0.3"], text=True).strip())


def extract_chart(commit: str, directory: Path) -> None:
    archive = directory.with_suffix(".tar")
    run("git", "-C", REPOSITORY, "archive", "--output", archive, f"{commit}:deploy/helm/ublkstor")
    directory.mkdir()
    run("tar", "--extract", "--file", archive, "-C", directory)


def run_in_namespaces(setup: Setup, cgroup: Path) -> int:
    """The scenarios are the first process of a PID namespace, so the kernel ends the whole cluster when they end."""
    (setup.work / "setup").write_bytes(pickle.dumps(setup))
    join_cgroup = ["sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', str(cgroup)]
    end_with_parent = ["setpriv", "--pdeathsig", "KILL"]
    unshare = ["unshare", *machine.NAMESPACES, "--kill-child", "--mount-proc"]
    scenarios = [sys.executable, "-m", "scenarios", str(setup.work / "setup")]
    # No other variable is passed on, so the cluster sees none of the user's proxies, credentials or clusters.
    environment = {
        "HOME": str(setup.work),
        "PATH": f"{setup.downloads.programs}:/usr/sbin:/usr/bin:/sbin:/bin",
        "PYTHONPATH": f"{TESTS}:{setup.downloads.python_packages}",
        "PYTHONDONTWRITEBYTECODE": "1",
    }
    command = join_cgroup + end_with_parent + unshare + scenarios
    return subprocess.Popen(command, env=environment, cwd="/", stdin=subprocess.DEVNULL, process_group=0).wait()


def test(scenarios: list[str]) -> int:
    machine.check()
    machine.check_capacity(TEMPORARY)
    downloads, programs = download(), build_programs()
    old_programs = build_old_programs() if "upgrade" in scenarios else None
    # The downloads and the build may have used the same disk.
    machine.check_capacity(TEMPORARY)
    logs = Path(os.environ.get("UBS_KUBERNETES_LOGS", TARGET / "kubernetes")).resolve() / "logs"
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    sidecars = Path(os.environ["UBS_CSI_SIDECARS"]).resolve() if os.environ.get("UBS_CSI_SIDECARS") else None
    with ExitStack() as cleanup:
        # A signal must not arrive between the creation of a resource and the registration of its cleanup.
        signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
        cleanup.enter_context(machine.unchanged_sysctls())
        work = tempfile.TemporaryDirectory(prefix="ublkstor-kubernetes.", dir=TEMPORARY)
        directory = Path(cleanup.enter_context(work)).resolve()
        loops = {
            node: [cleanup.enter_context(machine.loop_device()) for _ in range(LOOP_DEVICES_PER_NODE)] for node in NODES
        }
        cgroup = cleanup.enter_context(machine.cgroup(directory.name))
        signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)
        try:
            setup = Setup(directory, logs, downloads, sidecars, loops, scenarios)
            if old_programs:
                extract_chart(old_programs.name, setup.old_chart)
            write_images(setup, programs, old_programs)
            return run_in_namespaces(setup, cgroup)
        finally:
            signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)


def main() -> int:
    parser = argparse.ArgumentParser(prog="run.sh")
    parser.add_argument("--list", action="store_true", help="print the names of all scenarios")
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", default=SCENARIOS)
    options = parser.parse_args()
    if options.list:
        print("\n".join(SCENARIOS))
        return 0
    for name in options.scenarios:
        if name not in SCENARIOS:
            parser.error(f"there is no scenario {name}; use one of: {' '.join(SCENARIOS)}")
    for number in SIGNALS:
        signal.signal(number, lambda received, _frame: sys.exit(128 + received))
    try:
        return test(options.scenarios)
    except Unsupported as reason:
        # The report of CI shows only the last line.
        say(f"skipped: {' '.join(str(reason).split())}")
        return 77
    except (Failure, subprocess.CalledProcessError) as failure:
        say(f"FAILED: {failure}")
        return 1


sys.exit(main())
