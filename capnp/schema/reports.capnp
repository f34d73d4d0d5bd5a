@0xa2582c05c56ce454;
# The health reports of the daemons. They are volatile, and kept in the leader's memory.
# The compatibility rules of `control.capnp` apply. A type with an explicit ID was first defined in that file.

using Faults = import "faults.capnp";
using Recovery = import "recovery.capnp";
using Security = import "security.capnp";
using import "control.capnp".Uuid;

struct Reporter @0x831e1ba58577c745 {
  union {
    server @0 :UInt32;
    host @1 :UInt32;
  }
}

enum StoreHealth @0xa29a0b655885917c { online @0; opening @1; faulted @2; }
enum VolumeHealth @0xd8390ae17c33049a { attaching @0; online @1; degraded @2; stalled @3; failed @4; detaching @5; }
enum FreeSpace { unreported @0; ample @1; low @2; full @3; }  # whether a store can allocate
enum Medium { unknown @0; solidState @1; rotating @2; }

struct StoreReport @0xe3a789858999be47 {
  store @0 :UInt32;
  health @1 :StoreHealth;
  usedBytes @2 :UInt64;
  sizeBytes @3 :UInt64;
  note @4 :Text;
  scrub @5 :ScrubReport;
  metadataPercent @6 :UInt8; # the share of metadata pages in use
  notRestored @7 :List(NotRestored);
  held @8 :List(HeldSlice);  # the largest slices by usage
  path @9 :Text;             # as in storaged.toml
  serial @10 :Text;          # of the disk; empty if it has none
  unknownSlices @11 :UInt32; # slices on it that metad has no record of
  unknownVolumes @12 :List(Uuid);  # the volumes of the first few
  s3Slices @13 :List(S3SliceReport);
  buckets @14 :List(Text);   # the names of the bucket files on its server
  flattens @15 :List(FlattenReport);
  uncheckedSlices @16 :List(UInt32);  # not reconciled since the store crashed
  checksumJournal @17 :Bool; # its checksums survive a crash
  space @18 :FreeSpace;
  reservedFreeBytes @19 :UInt64;      # reserved by its slices, and not allocated yet
  reservations @20 :List(HeldSlice);  # the reserved bytes of each slice that has any
  corruptSlices @21 :List(CorruptSlice);
  hasInventory @22 :Bool;
  inventory @23 :Recovery.InventoryPage;
  counters @24 :List(SliceCounters);  # of the slices that were opened or stamped last
  medium @25 :Medium;
}

struct SliceCounters {
  nsid @0 :UInt32;
  volume @1 :Uuid;
  epoch @2 :UInt64;
  seq @3 :UInt64;
}

struct CorruptSlice {
  nsid @0 :UInt32;
  corruptBlocks @1 :UInt32;  # another replica may have them
  lostBlocks @2 :UInt32;     # no replica has them
  hasNeededBlocks @3 :Bool;  # other replicas may still need blocks whose checksums were lost here
}

struct S3SliceReport @0x84f60eeeb703b771 {
  volume @0 :Uuid;
  nsid @1 :UInt32;
  offloaded @2 :UInt32;      # the newest snapshot that it reads from the bucket; 0: none yet
  localBytes @3 :UInt64;
  changed @4 :Bool;          # something was written or zeroed after that snapshot
  problem @5 :Text;          # "cause; remedy", or empty
  problemSinceUnixMs @6 :UInt64;
  damaged @7 :Bool;          # an object of a backup is lost or corrupt
  unproved @8 :Bool;         # the gateway has not read its backup recently
}

struct HeldSlice @0xb2be0ece294e4212 {
  nsid @0 :UInt32;
  bytes @1 :UInt64;
}

struct NotRestored @0xab13a322e7a51d22 {
  volume @0 :Uuid;
  sinceUnixMs @1 :UInt64;
  why @2 :Text;
}

struct FlattenReport @0x8bb77f9886b0a558 {
  nsid @0 :UInt32;
  copiedBytes @1 :UInt64;
  totalBytes @2 :UInt64;
  problem @3 :Text;
}

struct FlattenView @0xbdc155509e3c3440 {
  copiedBytes @0 :UInt64;
  totalBytes @1 :UInt64;
  replicasDone @2 :UInt32;
  replicas @3 :UInt32;
  problem @4 :Text;
}

struct ScrubReport @0xdde2177779d96893 {
  passBytes @0 :UInt64;
  passedUnixMs @1 :UInt64;
  badBlocks @2 :UInt64;
  initial @3 :Bool; # the upgraded store may still have blocks without a checksum
  rechecking @4 :Bool; # the counts of corrupt and lost blocks may be too low
}

struct VolumeReport @0x84a909f90ee0dec3 {
  volume @0 :Uuid;
  health @1 :VolumeHealth;
  device @2 :Text;
  note @3 :Text;
  fullStores @4 :List(UInt32);  # they refused a write, and have not had space since
  hasRates @5 :Bool;         # false: it was idle
  rates @6 :VolumeRates;
  standby @7 :Bool;          # the host has a device, or prepares one, without an epoch
  clients @8 :List(ExportClient);
}

struct ExportClient {
  pid @0 :UInt32;            # 0: unknown
  name @1 :Text;
  sizeBytes @2 :UInt64;      # the size that it knows; 0: unknown
  connected @3 :Bool;
}

struct VolumeRates {         # means over the last report interval
  readIops @0 :UInt64;
  writeIops @1 :UInt64;
  readBytesPerS @2 :UInt64;
  writeBytesPerS @3 :UInt64;
  readLatencyUs @4 :UInt64;
  writeLatencyUs @5 :UInt64;
  throttledMsPerS @6 :UInt64;
}

struct ResilverReport @0x9ff4ce663883a453 {
  volume @0 :Uuid;
  store @1 :UInt32;
  startedUnixMs @2 :UInt64;
  doneBytes @3 :UInt64;
  totalBytes @4 :UInt64;
  bytesPerS @5 :UInt64;
  outcome @6 :ResilverOutcome;
  endedUnixMs @7 :UInt64;
  generation @8 :UInt32;     # the generation being copied, a snapshot or the head; 0: not reported
}

enum ResilverOutcome @0xcbf79f42754c39d5 { running @0; complete @1; failed @2; }

struct Report @0x84a4c048fac5cdbb {
  from @0 :Reporter;
  run @1 :Uuid;              # identifies the reporting process
  turn @2 :UInt64;           # the version of the contents
  contents @3 :Bool;         # false: a heartbeat; the contents of version `turn` are still current
  stores @4 :List(StoreReport);
  volumes @5 :List(VolumeReport);
  resilvers @6 :List(ResilverReport);
  client @7 :Uuid;           # the client ID with which the process sends commands; nil: not reported
  dataPath @8 :Security.DataPathReport;
  bootId @9 :Uuid;           # identifies the machine until it reboots; nil: not reported
  slowReplicas @10 :List(Faults.SlowReplica);
  unixMs @11 :UInt64;        # the daemon's wall clock; 0: not reported
  history @12 :SeenHistory;
  capacity @13 :HostCapacity;
}

struct HostCapacity {        # the limits of a clientd; 0: not reported
  volumes @0 :UInt32;
  ublkDevices @1 :UInt32;
}

struct SeenHistory {         # what a storaged remembers of metad; 0: nothing, or not reported
  listIndex @0 :UInt64;
  level @1 :UInt16;
}
