@0x8d4f0a6b1c9e7352;
# The protocol between clientd and other programs on its host. It uses `host.sock` in clientd's runtime directory, which
# only root can open. The compatibility rules of `control.capnp` apply.

using Control = import "control.capnp";

interface Host {
  state @0 (after :UInt64) -> (state :HostState);  # answers when `turn` differs from `after`
  mayFormat @1 (volume :Control.Uuid, epoch :UInt64) -> (may :Bool);
  # Whether the volume is attached under this epoch and has never been written to. clientd asks metad each time.
  record @2 (volume :Control.Uuid, epoch :UInt64, content :Control.Content) -> (ours :Bool);
  # Records the content before any application may write. False: the volume is not attached here under this epoch.
  renew @3 (volume :Control.Uuid) -> ();
  # Removes a failed device once no process has it open, and creates a new one.
}

struct HostState {
  turn @0 :UInt64;         # the version of this state, which increases with every change
  name @1 :Text;           # the host's name in metad
  cluster @2 :Control.Uuid;
  devicesMax @3 :UInt32;
  volumes @4 :List(HeldVolume);
}

struct HeldVolume {
  report @0 :Control.VolumeReport;
  epoch @1 :UInt64;        # 0: not attached
  wanted @2 :Bool;         # false: it should be detached
  content @3 :Control.Content;
}
