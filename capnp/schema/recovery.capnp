@0xd3b1c6f27a94e851;
# The inventories of the stores, and what a restored metad does with them. The commands need level 14.

using Faults = import "faults.capnp";
using import "control.capnp".Domain;
using import "control.capnp".S3Backup;
using import "control.capnp".Shape;
using import "control.capnp".Uuid;
using import "control.capnp".VolumeGenerations;
using import "control.capnp".VolumeMap;

struct InventoryPage {
  store @0 :Uuid;
  lineage @1 :UInt64;
  page @2 :UInt16;
  pages @3 :UInt16;
  slices @4 :List(InventorySlice);
}

struct InventorySlice {
  nsid @0 :UInt32;
  volume @1 :Uuid;
  sizeBlocks @2 :UInt64;
  shape @3 :Shape;
  slot @4 :UInt16;
  openAccess @5 :Bool;
  parentNsid @6 :UInt32;     # 0: not a clone
  parentGeneration @7 :UInt32;
  restoring @8 :Bool;
  s3 @9 :Bool;
  incomplete @10 :Bool;
  epoch @11 :UInt64;
  stamp @12 :Stamp;
  head @13 :UInt32;
  snapshots @14 :List(UInt32);
  pendingSnapshots @15 :List(UInt32);
  held @16 :Bool;            # its store was reverted, and metad has not decided on it
  hasBackup @17 :Bool;
  backup @18 :S3Backup;
}

struct Stamp {
  seq @0 :UInt64;
  inSync @1 :List(UInt16);
  members @2 :List(UInt16);
  unfinished @3 :Faults.Unfinished;
}

struct RecoveryChange {
  union {
    adoptLeftovers :group { volume @0 :Uuid; acceptStale @1 :Bool; }
    deleteLeftovers :group { volume @2 :Uuid; store @3 :UInt32; }  # store 0: all
    keepRecords @4 :List(Approval);  # sent by the leader, like all that follow
    adopt @5 :Adoption;
    skipNsids @6 :UInt32;
    discard :group { volume @7 :Uuid; slices @8 :List(LeftoverSlice); }
    replaceSlice @9 :UInt32;
  }
}

struct Approval {
  volume @0 :Uuid;
  seq @1 :UInt64;
  members @2 :List(UInt32);  # NSIDs
}

struct Adoption {
  volume @0 :Uuid;
  recordedSeq @1 :UInt64;    # 0: metad has no record of the volume
  epoch @2 :UInt64;
  seq @3 :UInt64;
  map @4 :VolumeMap;
  slices @5 :List(AdoptedSlice);
  parentGeneration @6 :UInt32;  # 0: not a clone
  parent @7 :Uuid;
  mayBeStale @8 :Bool;
  generations @9 :VolumeGenerations;
  openAccess @10 :Bool;
  unfinished @11 :Faults.Unfinished;
  domain @12 :Domain;
  backups @13 :AdoptedBackups;
}

struct AdoptedBackups {
  hasS3 @0 :Bool;
  s3 @1 :S3Backup;
  instantRestore @2 :Text;
  restoring @3 :List(UInt32);  # NSIDs
}

struct AdoptedSlice {
  nsid @0 :UInt32;
  sizeBlocks @1 :UInt64;
  inSync @2 :Bool;
}

struct LeftoverSlice {
  store @0 :UInt32;
  nsid @1 :UInt32;
}

enum LeftoverState { waiting @0; blocked @1; unused @2; deleting @3; }

struct LeftoverView {
  volume @0 :Uuid;
  name @1 :Text;             # empty: metad has no record of the volume
  sizeBytes @2 :UInt64;
  slices @3 :List(LeftoverSlice);
  state @4 :LeftoverState;
  note @5 :Text;
}

struct Leftovers {
  list @0 :List(LeftoverView);
  omitted @1 :UInt32;
  silent @2 :List(UInt32);   # the stores that have sent no inventory
}

# ---- the slices of a reverted store; level 15 ---------------------------------------------------

struct HeldImage {
  head @0 :UInt32;
  stampSeq @1 :UInt64;
  epoch @2 :UInt64;
}

enum HoldState {
  report @0;
  otherSlices @1;
  newerCopy @2;
  verification @3;
  operator @4;
  clones @5;
  kept @6;
}

struct SliceHold {
  state @0 :HoldState;
  image @1 :HeldImage;
  accepted @2 :Bool;
}

struct HeldReport {
  store @0 :UInt32;
  nsid @1 :UInt32;
  volume @2 :Uuid;
  hasImage @3 :Bool;         # false: the slice is missing or incomplete
  image @4 :HeldImage;
  isFlagged @5 :Bool;
  hasClones @6 :Bool;
  sources @7 :List(UInt32);  # the leader overwrites this and the following fields
  hasFound @8 :Bool;
  found @9 :FoundMembers;
}

struct FoundMembers {
  seq @0 :UInt64;
  members @1 :List(UInt32);
  held @2 :List(UInt32);
  sizeBlocks @3 :UInt64;
}
