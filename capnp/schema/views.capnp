@0xa2bf02d9cac1a463;
# The views with which metad answers questions about the cluster.
# The compatibility rules of `control.capnp` apply. A type with an explicit ID was first defined in that file.

using Faults = import "faults.capnp";
using import "recovery.capnp".SliceHold;
using import "reports.capnp".FlattenView;
using import "reports.capnp".ResilverReport;
using import "reports.capnp".StoreReport;
using import "reports.capnp".VolumeReport;
using import "control.capnp".Content;
using import "control.capnp".DurableChecksums;
using import "control.capnp".Label;
using import "control.capnp".MemberAddress;
using import "control.capnp".MemberFacts;
using import "control.capnp".Phase;
using import "control.capnp".Reservation;
using import "control.capnp".Schedule;
using import "control.capnp".SectorSize;
using import "control.capnp".Shape;
using import "control.capnp".SnapshotOwner;
using import "control.capnp".Standing;
using import "control.capnp".Subject;
using import "control.capnp".Uuid;
using import "control.capnp".Via;
using import "control.capnp".VolumeMap;

enum Liveness @0xdf2cc62bdf821df5 { unknown @0; online @1; suspect @2; offline @3; }

struct MemberStatus @0xe6b6d2bc25853bb1 {
  id @0 :UInt64;
  stage @1 :MemberFacts.Stage;
  cluster @2 :Uuid;
  role @3 :Text;
  term @4 :UInt64;
  leader @5 :UInt64;         # 0: none known
  appliedIndex @6 :UInt64;
  committedIndex @7 :UInt64;
  members @8 :List(MemberAddress);
  voters @9 :List(UInt64);
  version @10 :Text;
  note @11 :Text;            # what it is waiting for, as a sentence
  logFillPercent @12 :UInt8;
  knows @13 :UInt16;         # the newest level that it supports; 0: the first, 11
  life @14 :UInt16;
  lineage @15 :UInt16;
  start @16 :UInt64;
  lastIndex @17 :UInt64;
  doubt @18 :MemberFacts.Doubt;
  bootId @19 :Uuid;          # identifies the machine until it reboots; nil: not reported
  makesMetadataBackups @20 :Bool;
  metadataBackupLagS @21 :UInt64;
  isRelaxPending @22 :Bool;  # it refuses plaintext only because it is catching up
  unixMs @23 :UInt64;        # its wall clock; 0: not reported
}

struct MemberView @0xaad4ca96b710f24d {
  id @0 :UInt64;
  address @1 :Text;          # its actual or requested address
  life @2 :UInt16;
  role @3 :Text;             # leader, follower, learner, or waiting
  note @4 :Text;             # a problem or a pending change; empty: none
}

struct ClusterView @0xb062596676e9cca1 {
  uuid @0 :Uuid;
  name @1 :Text;
  lineage @2 :UInt16;
  schema @3 :UInt16;         # the cluster's level
  leader @4 :MemberAddress;
  appliedIndex @5 :UInt64;
  members @6 :List(MemberAddress);
  overcommitPercent @7 :UInt32;
  highWaterPercent @8 :UInt32;
  keepDeletedS @9 :UInt64;   # the trash retention; 0: there is no trash
  replaceAfterS @10 :UInt64; # 0: offline stores are not replaced
  evenOut @11 :Bool;         # volumes are rebalanced until the stores are evenly filled
  restoredUnixMs @12 :UInt64; # when metad was last restored; 0: never, or not known
}

struct UpgradeView @0x98f8be4ddb0d2c7c {
  level @0 :UInt16;
  knows @1 :UInt16;          # the newest level that the leader supports
  programs @2 :List(Program);
}

struct Program @0xfc5f2493429fb7de {
  kind @0 :Kind;
  id @1 :UInt64;
  name @2 :Text;
  version @3 :Text;
  knows @4 :UInt16;          # the newest level that it supports; 0: it has not reported to this leader
  enum Kind { member @0; server @1; host @2; }
}

struct ServerView @0xa527bf5bb07b8ebb {
  id @0 :UInt32;
  uuid @1 :Uuid;
  name @2 :Text;
  address @3 :Text;
  subsystemNqn @4 :Text;
  labels @5 :List(Label);
  standing @6 :Standing;
  liveness @7 :Liveness;
  stores @8 :UInt32;
  pausedUntilUnixMs @9 :UInt64;  # when maintenance mode expires; 0: not in maintenance mode
  bootId @10 :Uuid;          # from its last report to this leader; nil: not known
  listIndex @11 :UInt64;     # of its newest desired state
  reportedListIndex @12 :UInt64;  # of the desired state that its last report follows; 0: not known
}

struct StoreView @0xde7b7fc3e3ddb721 {
  id @0 :UInt32;
  uuid @1 :Uuid;
  server @2 :UInt32;
  serverName @3 :Text;
  sizeBytes @4 :UInt64;
  promisedBytes @5 :UInt64;
  slices @6 :UInt32;
  liveness @7 :Liveness;
  reported @8 :Bool;
  report @9 :StoreReport;
  life @10 :UInt64;          # the last reported open ID; 0: none
  keepsLives @11 :Bool;      # metad records open IDs
  standing @12 :Standing;
  address @13 :Text;         # empty: the server's address
  isReplaced @14 :Bool;      # it is offline, and its replicas will be replaced
  replacedInS @15 :UInt64;   # seconds until then; 0: the replacement has begun
  isSlow @16 :Bool;          # `slow` is set
  slow @17 :Faults.SlowStoreView;
  largest @18 :List(VolumeOnStore);  # a few volumes, the largest first
  pendingAdoptions @19 :UInt32;  # volumes that may still adopt leftover slices on it
  pool @20 :Text;            # empty: the default pool
}

struct VolumeOnStore {
  name @0 :Text;
  bytes @1 :UInt64;          # allocated or reserved, whichever is more; snapshots included
  snapshots @2 :UInt32;
  deleted @3 :Bool;          # it is in the trash, or kept for its snapshots
}

struct HostView @0xf89530351de1bd17 {
  id @0 :UInt32;
  uuid @1 :Uuid;
  name @2 :Text;
  hostNqn @3 :Text;
  liveness @4 :Liveness;
  volumes @5 :UInt32;
  standard @6 :Bool;         # an NVMe host without clientd, which sends no reports
}

struct SliceView @0x8b9cddf669373a47 {
  nsid @0 :UInt32;
  store @1 :UInt32;
  server @2 :UInt32;
  serverName @3 :Text;
  address @4 :Text;
  position @5 :UInt16;
  confirmed @6 :Bool;
  inSync @7 :Bool;
  liveness @8 :Liveness;
  sizeBlocks @9 :UInt64;
  leaving @10 :Bool;         # the replica is being removed
  joining @11 :Bool;         # a new replica that is not in sync yet; no replica was lost
  layer @12 :UInt8;
  full @13 :Bool;            # its store cannot take writes that need space
  restoreBlocked @14 :Bool;  # it lacks data of an instant restore, and cannot fetch it
  recreationObstacle @15 :Text;  # why a divergent replica is not recreated yet; empty for any other
  corruptBlocks @16 :UInt32; # see CorruptSlice
  lostBlocks @17 :UInt32;
  hasHold @18 :Bool;         # its store was reverted
  hold @19 :SliceHold;
  hasNeededBlocks @20 :Bool; # see CorruptSlice
}

struct VolumeView @0xa8eff2e62e038c3d {
  id @0 :Uuid;
  name @1 :Text;
  map @2 :VolumeMap;
  set @3 :UInt32;
  minInSync @4 :UInt8;
  openAccess @5 :Bool;
  phase @6 :Phase;
  desiredOn @7 :Text;        # the host that should attach it; empty: none
  heldBy @8 :Text;           # the host that has attached it; empty: none
  epoch @9 :UInt64;
  seq @10 :UInt64;
  slices @11 :List(SliceView);
  reported @12 :Bool;
  report @13 :VolumeReport;
  holderLiveness @14 :Liveness;
  maintainedBy @15 :Text;    # the server that is assigned its offline resilver; empty: none
  head @16 :UInt32;          # generation
  snapshots @17 :UInt32;     # the number of snapshots
  pendingSnapshot @18 :Text; # its name; empty: none
  shows @19 :Text;           # VOLUME@NAME if it is a view, else empty
  growingTo @20 :UInt64;     # the target size in blocks; 0: not growing
  cloneOf @21 :Text;         # VOLUME@NAME if it is a clone, else empty
  pendingFor @22 :Text;      # other volumes that the pending snapshot waits for, comma-separated
  rollsBackTo @23 :Text;     # name of the snapshot that it is being rolled back to, else empty
  labels @24 :List(Label);
  deletedUnixMs @25 :UInt64; # 0: it is not in the trash
  keptUntilUnixMs @26 :UInt64;
  retired @27 :Bool;         # deleted, and kept for its snapshots
  content @28 :Content;
  publishedOn @29 :Text;     # the host that an orchestrator requested; empty: none
  beginsWith @30 :Uuid;      # the parent of a clone; nil: not a clone
  beginsWithGeneration @31 :UInt32;
  domain @32 :Text;
  restoresFrom @33 :Text;    # the backup of an instant restore in progress, else empty
  backups @34 :List(BackupView);
  isDoubtful @35 :Bool; # it is unverified since metad was restored, and `doubt` is set
  doubt @36 :VolumeDoubt;
  via @37 :Via;
  sectorSize @38 :SectorSize;
  runs @39 :List(RunRecord);
  reverted @40 :Bool;        # its last in-sync replica was reverted to an old image
  hasS3Replica @41 :Bool;    # `s3Replica` is set
  s3Replica @42 :S3ReplicaView;
  cloneDepth @43 :UInt8;     # the number of parent volumes; 0: not a clone
  isFlattening @44 :Bool;    # `flatten` is set
  flatten @45 :FlattenView;
  keepSlowReplicas @46 :Bool;
  slowStores @47 :List(UInt32);  # as its host reports them
  unfinished @48 :Faults.Unfinished;    # found on its stores after metad was restored
  guesses @49 :Faults.GuessesView;
  reservation @50 :Reservation;
  unreservedStores @51 :List(UInt32);  # they have not reported their share of the reservation yet
  pool @52 :Text;            # empty: the default pool
  changingPool @53 :Bool;    # its replicas are moving into `pool`
  outsidePool @54 :List(UInt32);  # its stores that are in another pool
  iopsMax @55 :UInt64;       # 0: no limit
  bytesPerSMax @56 :UInt64;
  vm @57 :Bool;
  isPaired @58 :Bool;
  pair @59 :PairView;
  durableChecksums @60 :DurableChecksums;
  autoStride @61 :Bool;      # metad widens the stride when the data needs it
  renames @62 :UInt32;       # how often it was renamed, or restored from the trash
}

struct PairView {            # the two hosts of a live migration, by name
  source @0 :Text;
  target @1 :Text;
  standby @2 :Text;
  leaving @3 :List(Text);
  publishedOn @4 :List(Text);
  requested @5 :Bool;
  sinceUnixMs @6 :UInt64;
  switchovers @7 :UInt64;
  standbyLiveness @8 :Liveness;
  reported @9 :Bool;
  standbyReport @10 :VolumeReport;
}

enum S3ReplicaState @0x94b6b52cb835dfe1 { waitingForBackup @0; unplaced @1; syncing @2; inSync @3; offline @4; removing @5; }

struct S3ReplicaView @0xb9a5d32c461f1b26 {
  bucket @0 :Text;
  state @1 :S3ReplicaState;
  gateways @2 :List(UInt32); # stores
  localBytes @3 :UInt64;
  reservedBytes @4 :UInt64;
  backupUnixMs @5 :UInt64;   # when the snapshot of the newest backup was taken; 0: there is none
  generation @6 :UInt32;     # of that snapshot
  offloaded @7 :UInt32;      # the oldest over its slices
  changed @8 :Bool;
  wantsBackup @9 :Bool;
  damaged @10 :Bool;
  problem @11 :Text;         # "cause; remedy", or empty
  retained @12 :List(SnapshotView);  # deleted snapshots that the stores still have
  unproved @13 :Bool;        # a gateway has not read its backup recently
  bucketFailure @14 :Text;   # why a scheduler cannot use the bucket, or empty
  awaitsFullBackup @15 :Bool;  # a check has found damage, and no backup has repaired it
}

struct RunRecord @0x9c1494b9316a1387 {
  schedule @0 :Text;
  version @1 :UInt64;
  sinceUnixMs @2 :UInt64;
  succeededUnixMs @3 :UInt64; # 0: no run has succeeded
  startedUnixMs @4 :UInt64;
  renewedUnixMs @5 :UInt64;  # 0: the latest run has ended
  machine @6 :Text;
  failure @7 :Text;          # empty: the last completed run succeeded
  idle @8 :Bool;             # the volume has not changed since its last backup
}

struct SchedulesView @0xdf94737647bf16d1 {
  level @0 :UInt16;
  nowUnixMs @1 :UInt64;      # the leader's wall clock
  list @2 :List(Schedule);
  restoredUnixMs @3 :UInt64; # as in ClusterView
  holdsAfterRestore @4 :Bool;  # the leaders have not measured seven days since then
  daemonClocks @5 :List(DaemonClock);  # some of those that differ from the leader's
  noSchedulerS @6 :UInt64;   # for how long the leader has missed a scheduler; 0: one runs, or it is unknown
}

struct DaemonClock {
  name @0 :Text;             # such as "server a"
  unixMs @1 :UInt64;
}

struct VolumeDoubt @0xccfd36e563af040a {
  awaited @0 :List(UInt32);
  users @1 :List(Text);
  adoption @2 :Text;         # why its record cannot be matched with the stores: "cause; remedy", or empty
  absent @3 :List(UInt32);   # the NSIDs of in-sync slices whose stores do not have their data
}

struct BackupView @0x9ce8e26eaed5ccab {
  bucket @0 :Text;
  everyS @1 :UInt64;         # 0: no schedule
  keep @2 :UInt32;           # 0: all backups are retained
  sinceUnixMs @3 :UInt64;
  lastPoint @4 :UInt32;      # the number of the latest backup; 0: none yet
  lastUnixMs @5 :UInt64;
  idle @6 :Bool;             # the volume has not changed since that backup
}

struct SnapshotView @0xe3ed779315892fd6 {
  volume @0 :Uuid;
  volumeName @1 :Text;
  name @2 :Text;
  generation @3 :UInt32;
  createdUnixMs @4 :UInt64;
  pending @5 :Bool;
  content @6 :Content;
  sectorSize @7 :SectorSize;
  owner @8 :SnapshotOwner;
  sizeBlocks @9 :UInt64;     # 0: as large as its volume
}

struct ResilverView @0x9a1c0ecfb6a44b35 {
  volumeName @0 :Text;
  storeName @1 :Text;
  report @2 :ResilverReport;
}

struct Event @0xc4e8ed09b7fe507f {
  index @0 :UInt64;
  atUnixMs @1 :UInt64;
  subject @2 :Subject;
  kind @3 :Text;
  text @4 :Text;
}

struct Plan @0xe00cd01b17a4a63c {
  reusedSet @0 :UInt32;      # 0: a new stride set
  shape @1 :Shape;
  stores @2 :List(UInt32);
  serverNames @3 :List(Text);
  sliceBytes @4 :List(UInt64);
  copysets @5 :UInt32;
  lossProbability @6 :List(Float64);
  resilverSeconds @7 :UInt64;
}

struct Move @0xbbe361414f8e70f1 {
  volume @0 :Uuid;
  volumeName @1 :Text;
  from @2 :UInt32;
  fromName @3 :Text;
  to @4 :UInt32;             # 0: none yet
  toName @5 :Text;
  bytes @6 :UInt64;
  stage @7 :Stage;
  note @8 :Text;
  copiedBytes @9 :UInt64;
  totalBytes @10 :UInt64;
  bytesPerS @11 :UInt64;
  enum Stage { running @0; next @1; waits @2; stuck @3; }
}
