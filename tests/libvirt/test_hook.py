#!/usr/bin/env python3
"""Calls the libvirt hook in the orders in which libvirt does, with a mock of ubsctl."""

import contextlib
import io
import json
import os
import shutil
import subprocess
import sys
import tempfile
import types
import unittest
from importlib.machinery import SourceFileLoader
from pathlib import Path
from typing import Any
from unittest import mock
from uuid import UUID

sys.dont_write_bytecode = True
hook: Any = types.ModuleType("hook")
sys.modules["hook"] = hook
SourceFileLoader("hook", str(Path(__file__).parents[2] / "deploy/libvirt/ublkstor")).exec_module(hook)


def nbd(name: str, socket: str = "/run/ublkstor/clientd/nbd.sock") -> str:
    return f"<disk><source protocol='nbd' name='{name}'><host transport='unix' socket='{socket}'/></source></disk>"


def block(path: str, cache: str = "cache='none'") -> str:
    return f"<disk><driver {cache}/><source dev='{path}'/></disk>"


class HookTest(unittest.TestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.dir = Path(directory.name)
        hook.CLIENTD_CONFIG, hook.IDENTITY = self.dir / "clientd.toml", self.dir / "hypervisor.pem"
        hook.STATE_DIR, hook.QEMU_PID_DIR = self.dir / "state", self.dir
        hook.SAVED_RECORD_DIR = self.dir / "saved"
        hook.CLIENTD_CONFIG.write_text('name = "here" # a comment\n')
        hook.subprocess, hook.syslog = mock.Mock(run=self.ubsctl), mock.Mock()
        hook.time = mock.Mock(monotonic=lambda: self.now)
        self.now = 100.0
        self.cluster_starts_at = 0.0
        self.volumes: dict[str, Any] = {name: {"id": f"id-{name}", "hosts": [], "labels": {}} for name in "abc"}
        self.disks = nbd("a") + nbd("b")
        self.commands: list[str] = []
        self.failing: set[tuple[str, str]] = set()

    def ubsctl(self, command: list[str], **_: object) -> "subprocess.CompletedProcess[str]":
        self.commands.append(" ".join(command))
        if "host" in command:
            return self.wait_for_cluster(command)
        if self.now < self.cluster_starts_at:
            return subprocess.CompletedProcess(command, 6, "", json.dumps({"message": "no answer from metad"}))
        verb = command[command.index("volume") + 1]
        if verb == "ls":
            key, value = command[command.index("--label") + 1].split("=")
            items = [{"name": name, "state": "online", **v} for name, v in self.volumes.items() if v["labels"].get(key) == value]
            return subprocess.CompletedProcess(command, 0, json.dumps({"items": items}), "")
        operand = command[command.index("--") + 1]
        name, volume = next((name, v) for name, v in self.volumes.items() if operand in (name, v["id"]))
        # An attach that times out stays requested.
        if verb == "attach":
            volume["hosts"] = sorted({*volume["hosts"], command[command.index("--on") + 1]})
        if (verb, name) in self.failing:
            return subprocess.CompletedProcess(command, 4, "", json.dumps({"message": f"{verb} timed out"}))
        if verb == "label":
            volume["labels"].update(label.split("=") for label in command[command.index("--") + 2 :])
        if verb == "detach":
            volume["hosts"] = sorted({*volume["hosts"]} - {command[command.index("--from") + 1]})
        device = f"nbd+unix:///{name}" if f"name='{name}'" in self.disks else f"/dev/ublkstor/{name}"
        return subprocess.CompletedProcess(command, 0, json.dumps({"device": device, **volume}), "")

    def wait_for_cluster(self, command: list[str]) -> "subprocess.CompletedProcess[str]":
        deadline = self.now + int(command[command.index("--timeout") + 1])
        self.now = max(self.now, min(deadline, self.cluster_starts_at))
        code = 4 if self.now < self.cluster_starts_at else 0
        return subprocess.CompletedProcess(command, code, "", json.dumps({"message": "timed out"}))

    def call(self, *operations: str, error: str = "", guest: int = 1) -> str:
        xml = f"<domain><name>vm</name><uuid>{UUID(int=guest)}</uuid><devices>{self.disks}</devices></domain>"
        for operation in operations:
            with contextlib.redirect_stdout(io.StringIO()) as out, contextlib.redirect_stderr(io.StringIO()) as err:
                code = hook.main(["vm", operation, "begin", "-"], xml.encode())
            self.assertEqual((code, out.getvalue()), (1 if error else 0, ""), err.getvalue())
            self.assertIn(error, err.getvalue())
        return err.getvalue()

    def check_hosts(self, *expected: str) -> None:
        self.assertEqual(tuple(" ".join(volume["hosts"]) for volume in self.volumes.values()), expected)

    def run_elsewhere(self) -> None:
        self.call("prepare", "release")
        for name in "ab":
            self.volumes[name]["hosts"] = ["there"]

    def run_confirming_command(self, error: str) -> None:
        """Runs the last command that an error suggests."""
        self.ubsctl(["ubsctl", "volume", "label", "--", *error.split("`")[-2].split()[3:]])

    def save(self) -> None:
        """Does what `virsh save` does, and then reboots the host."""
        self.call("release")
        shutil.rmtree(hook.STATE_DIR)

    def check_refused(self, operation: str, error: str) -> str:
        hosts = [" ".join(volume["hosts"]) for volume in self.volumes.values()]
        self.call(operation)
        message = self.call("prepare", error=error)
        self.call("release")
        self.check_hosts(*hosts)
        return message

    def start_incoming_qemu(self, error: str = "", flags: int = 0x101) -> None:
        (self.dir / "vm.xml").write_text(f"<domstatus><job async='migration in' flags='{flags:#x}'/></domstatus>")
        with subprocess.Popen(["sh", "-c", "echo; read x", "-incoming"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as qemu:
            assert qemu.stdout
            qemu.stdout.readline()
            (self.dir / "vm.pid").write_text(str(qemu.pid))
            self.call("started", error=error)

    def test_a_start_attaches_and_a_stop_detaches(self) -> None:
        self.disks = nbd("a") + block("/dev/ublkstor/b")
        self.call("prepare", "start", "started")
        self.assertIn("--wait --vm --via nbd -- id-a", self.commands[-2])
        self.assertIn("--wait --vm -- id-b", self.commands[-1])
        self.check_hosts("here", "here", "")
        self.call("stopped", "release")
        self.check_hosts("", "", "")
        self.assertEqual([path.name for path in hook.STATE_DIR.iterdir()], ["first-start"])

    def test_a_cancelled_migration_leaves_the_source_and_no_marker(self) -> None:
        self.run_elsewhere()
        self.call("migrate", "prepare")
        self.assertIn("--migrate", self.commands[-1])
        self.check_hosts("here there", "here there", "")
        self.start_incoming_qemu()
        self.call("release")
        self.check_hosts("there", "there", "")
        self.call("prepare", error="attached on there")

    def test_a_guest_does_not_migrate_onto_a_volume_that_has_taken_the_name_of_its_disk(self) -> None:
        self.run_elsewhere()
        self.volumes["b"], self.volumes["c"] = self.volumes["c"], self.volumes["b"]
        self.call("migrate", "prepare")
        self.start_incoming_qemu(error="volume b is not attached on the source")
        self.call("release")
        self.check_hosts("there", "", "there")

    def test_a_guest_does_not_migrate_onto_an_attached_volume_with_the_name_of_its_disk(self) -> None:
        # In the second round, the guest was restarted after the rename, and the names are swapped back.
        for _ in range(2):
            self.call("prepare", "release")
            for volume in self.volumes.values():
                volume["hosts"] = ["there"]
            self.call("migrate", "prepare", "release")
            self.volumes["b"], self.volumes["c"] = self.volumes["c"], self.volumes["b"]
            self.call("migrate")
            self.call("prepare", error="disk b was renamed to c")
            self.call("release")
            self.check_hosts("there", "there", "there")
            self.volumes["a"]["hosts"] = self.volumes["b"]["hosts"] = []

    def test_a_saved_guest_does_not_resume_on_a_volume_that_has_taken_the_name_of_its_disk(self) -> None:
        self.call("prepare", "release", "restore", "prepare", "release")
        self.volumes["b"], self.volumes["c"] = self.volumes["c"], self.volumes["b"]
        for _ in range(2):
            self.call("restore")
            self.call("prepare", error="disk b was renamed to c")
            self.call("release")
            self.check_hosts("", "", "")
        # A guest that boots has no caches of the other volume.
        self.call("prepare")
        self.check_hosts("here", "here", "")

    def test_a_guest_migrates_and_resumes_with_a_hot_plugged_disk(self) -> None:
        self.run_elsewhere()
        self.disks += nbd("c")
        self.volumes["c"]["hosts"] = ["there"]
        self.call("migrate", "prepare")
        self.start_incoming_qemu()
        for volume in self.volumes.values():
            volume["hosts"] = ["here"]
        self.save()
        self.call("restore", "prepare")

    def test_a_guest_does_not_migrate_onto_a_restored_backup_of_its_disk(self) -> None:
        self.run_elsewhere()
        self.volumes["b"]["id"] = "id-new"
        self.check_refused("migrate", "volume b lacks the guest's labels")

    def test_a_guest_does_not_migrate_onto_a_volume_that_only_the_target_has_attached(self) -> None:
        self.run_elsewhere()
        self.volumes["b"] = {"id": "id-new", "hosts": ["here"], "labels": {}}
        self.call("migrate", "prepare")
        self.start_incoming_qemu(error="volume b is not attached on the source")
        self.assertEqual(self.volumes["b"]["labels"], {})

    def test_a_saved_guest_does_not_resume_on_the_successor_of_a_deleted_volume(self) -> None:
        self.call("prepare", "release")
        # A volume that is restored from a backup has the labels of the original.
        for labels in ({}, self.volumes["b"]["labels"]):
            self.volumes["b"] = {"id": "id-new", "hosts": [], "labels": labels}
            error = self.check_refused("restore", "volume b lacks the guest's labels")
        self.run_confirming_command(error)
        self.call("restore", "prepare")

    def test_a_restored_backup_beside_the_disk_does_not_stop_a_saved_guest(self) -> None:
        self.call("prepare", "release")
        self.volumes["c"]["labels"] = dict(self.volumes["b"]["labels"])
        self.call("restore", "prepare")

    def test_a_deleted_disk_that_is_still_listed_does_not_stop_a_guest_that_has_booted_on_its_successor(self) -> None:
        self.call("prepare", "release")
        self.volumes["c"] = {**self.volumes["b"], "state": "deleted"}
        self.volumes["b"] = {"id": "id-new", "hosts": [], "labels": {}}
        self.failing = {("label", "c")}
        self.call("prepare", "release", "restore", "prepare")

    def test_a_guest_that_was_saved_here_needs_no_labels_but_the_same_volumes(self) -> None:
        self.call("prepare")
        self.call("prepare", "release", guest=2)  # takes the labels of the shared volumes
        self.save()
        original, self.volumes["b"] = self.volumes["b"], {"id": "id-new", "hosts": [], "labels": {}}
        self.check_refused("restore", "volume b lacks the guest's labels")
        self.volumes["b"] = original
        self.call("restore", "prepare")

    def test_an_upgrade_labels_the_volumes_that_running_guests_have_opened(self) -> None:
        hook.STATE_DIR.mkdir()
        (hook.STATE_DIR / f"{UUID(int=1)}.volumes").write_text(json.dumps({"a": "id-a", "b": "id-b"}))
        self.volumes["b"], self.volumes["c"] = self.volumes["c"], self.volumes["b"]
        self.failing = {("label", "a")}
        with contextlib.redirect_stderr(io.StringIO()) as err:
            self.assertEqual(hook.label_running_guests(), 1)
        self.assertIn("label timed out", err.getvalue())
        self.failing = set()
        self.assertEqual(hook.label_running_guests(), 0)
        self.check_refused("restore", "disk b was renamed to c")
        self.volumes["b"], self.volumes["c"] = self.volumes["c"], self.volumes["b"]
        self.call("restore", "prepare")

    def test_a_guest_starts_although_its_volume_cannot_be_labelled(self) -> None:
        self.failing = {("label", "a")}
        self.call("prepare")
        self.check_hosts("here", "here", "")
        self.assertIn("cannot label volume a", hook.syslog.syslog.call_args.args[1])

    def test_a_migration_does_not_copy_a_volume_onto_itself(self) -> None:
        self.run_elsewhere()
        for flags in (0x141, 0x181):
            self.call("migrate", "prepare")
            self.start_incoming_qemu(error="copy volume a onto itself", flags=flags)
            self.call("release")
            self.check_hosts("there", "there", "")

    def test_local_disks_can_be_copied_beside_volumes_that_libvirt_skips(self) -> None:
        self.run_elsewhere()
        source = "<source dev='/dev/ublkstor/a'/>"
        for disk in (f"{source}<shareable/>", f"{source}<readonly/>", f"<source file='/top'/><backingStore>{source}</backingStore>"):
            self.disks = block("/dev/vg/local") + f"<disk><driver cache='none'/>{disk}</disk>"
            self.call("migrate", "prepare")
            self.start_incoming_qemu(flags=0x141)
            self.call("release")

    def test_an_attached_volume_keeps_its_front_end_which_must_suit_the_disk(self) -> None:
        self.run_elsewhere()
        self.call("migrate", "prepare")
        self.assertNotIn("--via", self.commands[-1])
        self.volumes["b"]["device"] = "/dev/ublkb0"
        self.call("release", "migrate")
        self.call("prepare", error="needs an export")
        self.check_hosts("there", "there", "")

    def test_a_second_start_is_refused_even_if_this_host_was_left_in_the_pair(self) -> None:
        self.volumes["b"]["hosts"] = ["here", "there"]
        self.call("prepare", error="attached on there")
        self.call("release")
        self.check_hosts("", "here there", "")

    def test_the_marker_expires_and_serves_neither_a_restore_nor_another_guest(self) -> None:
        self.run_elsewhere()
        self.call("migrate")
        self.call("prepare", guest=2, error="attached on there")
        self.now += 11
        self.call("prepare", error="attached on there")
        self.call("migrate", "restore")
        self.call("prepare", error="attached on there")

    def test_a_start_after_an_offline_migration_fails_only_if_another_host_has_the_volumes(self) -> None:
        (self.dir / "vm.pid").write_text(str(os.getpid()))
        self.call("migrate", "prepare", "started", "release")
        self.call("restore", "prepare", "release")  # that start has labelled the volumes
        self.run_elsewhere()
        self.call("migrate", "prepare")
        self.call("started", error="another host")
        self.call("release")
        self.check_hosts("there", "there", "")

    def test_a_failed_prepare_and_its_release_detach_only_what_it_has_attached(self) -> None:
        self.disks += nbd("c")
        self.volumes["a"]["hosts"] = ["here"]
        self.failing = {("attach", "c")}
        self.call("prepare", error="attach timed out")
        self.check_hosts("here", "", "")
        self.call("stopped", "release")
        self.check_hosts("here", "", "")

    def test_a_cached_block_device_stops_only_a_migration(self) -> None:
        for path, cache in (("/dev/ublkstor/b", ""), ("/dev/disk/by-id/ublkstor-id-b", "cache='writethrough'")):
            self.disks = nbd("a") + block(path, cache)
            self.call("migrate")
            self.call("prepare", error="set cache='none'")
            self.call("release")
        self.assertEqual(self.commands, [])
        self.disks = block("/dev/ublkstor/b", "cache='writeback'")
        self.call("prepare")
        self.check_hosts("", "here", "")

    def test_a_start_after_a_boot_waits_for_the_cluster(self) -> None:
        self.cluster_starts_at = self.now + 200
        self.call("prepare")
        self.assertIn("--volume=a --volume=b -- here", self.commands[0])
        self.check_hosts("here", "here", "")

    def test_all_guests_share_one_time_limit(self) -> None:
        self.cluster_starts_at = self.now + 10_000
        for guest in (1, 2, 3):
            self.call("prepare", guest=guest, error="no answer from metad")
        self.assertEqual(self.now, 100 + hook.BOOT_WAIT_SECONDS)

    def test_a_path_that_does_not_lead_to_the_device_is_refused(self) -> None:
        self.disks = block("/dev/disk/by-id/ublkstor-id-a")
        self.call("prepare", error="does not link")
        self.check_hosts("", "", "")

    def test_reconnects_and_other_disks_need_no_cluster(self) -> None:
        self.assertEqual(hook.main(["vm", "reconnect"], b"not XML"), 0)
        self.disks = nbd("a", "/run/other.sock") + block("/dev/vg/a", "") + "<disk/>"
        self.call("migrate", "prepare", "started", "release")
        self.assertEqual(self.commands, [])

    def test_release_covers_renamed_and_hot_plugged_volumes_despite_a_failure(self) -> None:
        self.call("prepare")
        self.volumes["c"]["hosts"] = ["here"]
        self.volumes["renamed"] = self.volumes.pop("b")
        self.disks += nbd("c")
        self.failing = {("detach", "a")}
        self.call("release", error="detach id-a --from here")
        self.check_hosts("here", "", "")

    def test_a_shared_backing_store_stays_until_its_last_guest_stops(self) -> None:
        self.disks = "<disk><driver cache='none'/><backingStore><source dev='/dev/ublkstor/a'/></backingStore></disk>"
        self.call("prepare")
        self.call("prepare", "release", guest=2)
        self.check_hosts("here", "", "")
        self.call("release")
        self.check_hosts("", "", "")

    def test_the_socket_and_the_identity_are_those_of_the_machine(self) -> None:
        hook.CLIENTD_CONFIG.write_text("# name = 'old'\n[nbd]\nsocket = '/srv/nbd.sock'\n")
        hook.IDENTITY.touch()
        self.disks = nbd("a", "/srv/nbd.sock") + nbd("b")
        self.call("prepare")
        self.check_hosts(os.uname().nodename, "", "")
        self.assertIn(f"--identity {hook.IDENTITY}", self.commands[-1])


if __name__ == "__main__":
    unittest.main()
