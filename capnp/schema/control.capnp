@0xc9d5f1a37e2b8406;
# The control plane's protocol: requests from the daemons and ubsctl to metad, and messages between metad's members.
# Appending a field or a union member is a compatible change. Any other change raises `protocol`. A member speaks its
# own protocol and the previous one.

using Faults = import "faults.capnp";
using Recovery = import "recovery.capnp";
using Security = import "security.capnp";

# Schemas that import this file find the reports and the views under these names.
using import "reports.capnp".FlattenReport;
using import "reports.capnp".FlattenView;
using import "reports.capnp".HeldSlice;
using import "reports.capnp".NotRestored;
using import "reports.capnp".Report;
using import "reports.capnp".Reporter;
using import "reports.capnp".ResilverOutcome;
using import "reports.capnp".ResilverReport;
using import "reports.capnp".S3SliceReport;
using import "reports.capnp".ScrubReport;
using import "reports.capnp".StoreHealth;
using import "reports.capnp".StoreReport;
using import "reports.capnp".VolumeHealth;
using import "reports.capnp".VolumeReport;
using import "views.capnp".BackupView;
using import "views.capnp".ClusterView;
using import "views.capnp".Event;
using import "views.capnp".HostView;
using import "views.capnp".Liveness;
using import "views.capnp".MemberStatus;
using import "views.capnp".MemberView;
using import "views.capnp".Move;
using import "views.capnp".Plan;
using import "views.capnp".Program;
using import "views.capnp".ResilverView;
using import "views.capnp".RunRecord;
using import "views.capnp".S3ReplicaState;
using import "views.capnp".S3ReplicaView;
using import "views.capnp".SchedulesView;
using import "views.capnp".ServerView;
using import "views.capnp".SliceView;
using import "views.capnp".SnapshotView;
using import "views.capnp".StoreView;
using import "views.capnp".UpgradeView;
using import "views.capnp".VolumeDoubt;
using import "views.capnp".VolumeView;

const protocol :UInt16 = 1;

struct Uuid {
  high @0 :UInt64;
  low @1 :UInt64;
}

interface Entrance {
  # The bootstrap capability of every connection. `knows` is the newest level that the caller supports; 0 means the
  # first level, 11.
  metad @0 (protocol :UInt16, program :Text, knows :UInt16) -> (metad :Metad);
  member @1 (protocol :UInt16, knows :UInt16) -> (member :Member);
  # Raft messages are encoded at a level. Protocol 1 uses level 11; any other protocol number is the level itself.
}

interface Metad {
  ask @0 (question :Question) -> (answer :Answer);
}

interface Member {
  # Calls between members. Raft messages are opaque postcard data, and everything else is typed.
  # `receiver` is the Raft ID of the addressee; 0 means the first incarnation of the member that receives the call.
  # `lineage` is the cluster's lineage; 0 means the first.
  # `known` is the latest progress that the sender knows the receiver to have acknowledged.
  facts @0 () -> (facts :MemberFacts);
  adopt @1 (cluster :Uuid, members :List(MemberAddress), life :UInt16, lineage :UInt16) -> ();
  append @2 (cluster :Uuid, message :Data, receiver :UInt64, lineage :UInt16, known :Progress) -> (message :Data);
  vote @3 (cluster :Uuid, message :Data, receiver :UInt64, lineage :UInt16, known :Progress) -> (message :Data);
  installSnapshot @4 (cluster :Uuid, message :Data, receiver :UInt64, lineage :UInt16) -> (message :Data);
  lead @5 (cluster :Uuid, receiver :UInt64, lineage :UInt16) -> ();  # asks the receiver to stand for election
  recall @6 (cluster :Uuid, member :UInt64, lineage :UInt16) -> (promised :Progress, committed :Progress);
  # Returns the progress that the Raft ID `member` has acknowledged to the receiver, and the last committed entry.
  probe @7 (cluster :Uuid, receiver :UInt64, lineage :UInt16) -> (state :PeerState);  # since release 0.3
  keys @8 () -> (keys :List(UInt64));  # the IDs of the receiver's cluster keys; since release 0.3
  storeKeys @9 (keys :Text) -> ();     # the text of cluster.key, with the new key of a rotation; only over TLS
}

struct MemberAddress {
  id @0 :UInt64;
  address @1 :Text;
}

struct MemberFacts {
  id @0 :UInt64;
  stage @1 :Stage;
  cluster @2 :Uuid;
  life @3 :UInt16;   # its incarnation, which increases when it starts with an empty directory
  lineage @4 :UInt16; # 0: its release does not support incarnations
  start @5 :UInt64;   # changes each time the process starts
  lastIndex @6 :UInt64; # the index of its last log entry
  doubt @7 :Doubt;
  enum Stage {
    blank @0;    # the data directory is empty
    fresh @1;    # it belongs to a cluster, but has neither voted nor written a log entry
    running @2;
  }
  enum Doubt {
    none @0;
    setBack @1;  # the data directory was reverted to an old image, and was moved aside
    parted @2;   # it has committed entries that the leader does not have
  }
}

struct PeerState {
  # The answer to a probe, from which members decide about elections. All IDs are Raft IDs.
  lastEntry @0 :Progress;
  serves @1 :Bool;                     # it is the leader, and a majority confirms it
  hasLeader @2 :Bool;                  # it does not want an election
  unreachable @3 :List(UInt64);        # the members that failed its latest probe
  renumbered @4 :List(MemberAddress);  # the members that it reaches only at their configured address
}

struct Progress {
  # A position in the Raft log, with the leader under which it was reached. The greater value is the later one.
  term @0 :UInt64;
  leader @1 :UInt64;     # a Raft ID
  isElected @2 :Bool;    # false: that leader had only received a vote
  index @3 :UInt64;
}

# ---- basic types -------------------------------------------------------------------------------

enum Layout { ring @0; block @1; }
enum Via { auto @0; ublk @1; nbd @2; nbdTcp @3; }
enum SectorSize { bytes4096 @0; bytes512 @1; }
enum DurableChecksums { unset @0; auto @1; on @2; off @3; }
enum Wish { asItIs @0; no @1; yes @2; }
enum Standing { active @0; cordoned @1; draining @2; }
enum Content { unknown @0; unmade @1; ext4 @2; xfs @3; raw @4; luksExt4 @5; luksXfs @6; luksRaw @7; }
enum Phase { creating @0; ready @1; deleting @2; rollingBack @3; }

struct Shape {
  shardBlocks @0 :UInt32;
  stride @1 :UInt16;
  replicas @2 :UInt8;
  layout @3 :Layout;
}

struct VolumeMap {
  sizeBlocks @0 :UInt64;
  shape @1 :Shape;
  stores @2 :List(UInt32);   # by replica slot; 0: the slot is free
  layers @3 :List(UInt8);    # the replica set of each slot; 0 for slots past the end
  wanted @4 :UInt8;          # the requested number of replicas; 0: as in the shape
  widened @5 :UInt8;         # the requested stride, as a multiple of the shape's; 0: unchanged
  stridesApart @6 :Bool;     # replicas of different strides are in different failure domains too; level 15
}

struct Domain {
  union {
    store @0 :Void;
    server @1 :Void;
    label @2 :Text;
  }
}

struct Reservation {         # the space that is kept for each replica of a volume; level 14
  union {
    none @0 :Void;
    bytes @1 :UInt64;
    full @2 :Void;           # the size of the volume
    guaranteed @3 :Void;     # the size of the volume, besides the space of its snapshots; level 15
  }
}

struct Label {
  key @0 :Text;
  value @1 :Text;
}

struct SliceAddress {
  store @0 :UInt32;
  position @1 :UInt16;
  nsid @2 :UInt32;
  server @3 :UInt32;
  address @4 :Text;
  subsystemNqn @5 :Text;
  leaving @6 :Bool;          # the replica is being removed
  joining @7 :Bool;          # a new replica that is not in sync yet; no replica was lost
  layer @8 :UInt8;
  replicas @9 :UInt8;        # the volume's requested number of replicas; 0: as in its shape
  minInSync @10 :UInt8;      # the volume's current setting; 0: as in the grant
  stridesApart @11 :Bool;    # as in the volume's current map; level 15
}

struct VolumeGenerations {
  head @0 :UInt32;
  snapshots @1 :List(UInt32);  # ascending; a generation below the head that is missing was deleted
  pending @2 :Bool;            # the last snapshot is pending
  hold @3 :Bool;               # no write may start in the head until the group snapshot is cut
}

struct Refusal {
  code @0 :Text;
  sentence @1 :Text;
  remedy @2 :Text;
}

struct Subject {
  union {
    cluster @0 :Void;
    server @1 :UInt32;
    store @2 :UInt32;
    host @3 :UInt32;
    volume @4 :Uuid;
  }
}

# ---- commands and replies ----------------------------------------------------------------------

struct VolumeChange {
  union {
    rename @0 :Text;
    label @1 :List(Label);   # an empty value removes the label
    trash :group { withSnapshots @2 :Bool; keepS @3 :UInt64; }
    restore @4 :Text;        # the new name; empty: its previous name
    retire @5 :Void;
    minInSync @6 :UInt8;
    publish @7 :UInt32;      # the host
    release :group { host @8 :UInt32; force @9 :Bool; }  # host 0: any host
    content :group { epoch @10 :UInt64; content @11 :Content; }
    move :group { from @12 :UInt32; to @13 :UInt32; }    # stores
    copies :group { replicas @14 :UInt8; domain @15 :Domain; stride @27 :UInt16; }  # stride 0: unchanged; 65535: widest
    fill :group { layer @16 :UInt8; position @17 :UInt16; to @18 :UInt32; }
    spare @19 :UInt32;       # a store
    schedule :group { bucket @20 :Text; everyS @21 :UInt64; keep @22 :UInt32; }  # everyS 0: end the schedule
    backedUp :group { bucket @23 :Text; point @24 :UInt32; atUnixMs @25 :UInt64; }
    giveUp @26 :UInt32;      # a store that an unverified volume stops waiting for
    deleteLater @28 :UInt32; # a snapshot to delete, but retain for a resilver
    dropKept @29 :UInt32;    # a retained snapshot to drop
    split :group { from @30 :UInt32; layer @31 :UInt8; position @32 :UInt16; to @33 :UInt32; }
    attachVia :group { host @34 :UInt32; via @35 :Via; }  # level 13
    sectorSize @36 :SectorSize;                           # level 13
    ownedSnapshot :group { name @37 :Text; owner @38 :SnapshotOwner; }              # level 13, like all that follow
    snapshotOwner :group { generation @39 :UInt32; owner @40 :SnapshotOwner; }
    beginRun :group { schedule @41 :Text; version @42 :UInt64; machine @43 :Text; }
    renewRun :group { schedule @44 :Text; version @45 :UInt64; }
    endRun :group { schedule @46 :Text; version @47 :UInt64; outcome @48 :RunOutcome; }
    acceptReverted @49 :List(UInt32);  # the snapshots that a reverted replica lacks
    endRevert @50 :Void;               # that replica has reached the volume's generation
    recreateReplica :group { epoch @51 :UInt64; store @52 :UInt32; generation @53 :UInt32; }  # it lacks that snapshot
    s3Replica @54 :Text;               # the bucket; empty: remove the S3 replica
    s3BackedUp :group { bucket @55 :Text; backup @56 :S3Backup; }
    replicationWithS3 :group { replicas @57 :UInt8; domain @58 :Domain; bucket @59 :Text; }
    s3Status :group { problem @60 :Text; idle @61 :Bool; }  # sent by the leader
    flatten @62 :Void;
    sliceFlattened @63 :UInt32;        # the NSID of a slice that has no parent
    keepSlowReplicas @64 :Bool;        # level 14
    acceptUnfinished @65 :Void;        # level 14
    reportGuesses :group { nsid @66 :UInt32; ranges @67 :List(Faults.GuessedRange); oldest @106 :UInt32; }  # level 14; oldest: 15
    clearGuesses @68 :UInt64;          # level 14; the revision of the record
    checkAfterCrash @69 :Void;         # level 14; sent by the leader
    rolledBackWithLoss :group { epoch @70 :UInt64; to @71 :UInt32; before @72 :UInt32; lostBytes @73 :UInt64; }  # level 14
    sliceFlattenedWithLoss :group { nsid @74 :UInt32; lostBytes @75 :UInt64; }  # level 14
    reserve @76 :Reservation;          # level 14
    s3Checked :group { bucket @77 :Text; outcome @78 :Faults.S3Check; }  # level 14
    sliceStamped :group { nsid @79 :UInt32; seq @80 :UInt64; }  # level 14
    retireWithoutTrash @81 :Void;      # level 14
    trashUsage :group { nsid @82 :UInt32; bytes @83 :UInt64; }  # level 14; sent by the leader
    pool @84 :Text;                    # level 14; empty: the default pool
    limits :group {                    # level 14; 0 removes a limit
      setsIops @85 :Bool; iopsMax @86 :UInt64; setsBytes @87 :Bool; bytesPerSMax @88 :UInt64;
    }
    sliceReverted @89 :UInt32;         # level 14; an NSID
    attachForVm @90 :VmRequest;        # level 14, like all that follow
    requestSwitchover :group { host @91 :UInt32; assignment @92 :UInt64; }
    switchOver :group {
      epoch @93 :UInt64; hasEqualStores @94 :Bool; equal @95 :Equal;
      stay @96 :Bool;                  # the leader overwrites this field
    }
    leavePair :group { host @97 :UInt32; assignment @98 :UInt64; }
    forceRelease @99 :UInt32;          # the host
    reclaim :group {
      host @100 :UInt32; epoch @101 :UInt64; via @102 :Via; ticket @103 :List(UInt8);
      heldSince @111 :UInt64;          # 0: the disk of a virtual machine; level 15
    }
    keepHeld @104 :Void;               # level 15
    durableChecksums @105 :DurableChecksums;  # level 15
    guessesOverwritten :group { epoch @107 :UInt64; remaining @108 :Faults.HeadGuesses; }  # level 15
    attachForRecovery @109 :UInt32;    # level 15; the host
    acceptStale @110 :StaleAcceptance;  # level 15
    autoStride @112 :Void;             # level 15
    setDestination @113 :Destination;  # level 15; sent by the leader
    widen @114 :Widening;              # level 15; sent by the leader
    ifRevision :group { revision @115 :Revision; change @116 :GuardedChange; }  # level 15
  }
}

struct Revision {            # as in the volume's view; level 15
  epoch @0 :UInt64;
  head @1 :UInt32;
  renames @2 :UInt32;
  attached @3 :Bool;
}

struct GuardedChange {       # level 15
  union {
    delete @0 :Bool;                   # with its snapshots
    trash :group { withSnapshots @1 :Bool; keepS @2 :UInt64; }
    rollBack :group { to @3 :UInt32; keepAs @4 :Text; }
  }
}

struct Destination {         # the store that should hold a shard group of a volume and of its clones; level 15
  layer @0 :UInt8;
  position @1 :UInt16;
  store @2 :UInt32;
}

struct Widening {            # level 15
  stride @0 :UInt16;
  stridesApart @1 :Bool;
  destinations @2 :List(Destination);
  goal @3 :List(Destination);
}

# Level 15. `members` and `older` are replicas, and `lostSnapshots` are generations.
struct StaleAcceptance {
  epoch @0 :UInt64;
  seq @1 :UInt64;
  members @2 :List(UInt32);
  older @3 :List(UInt32);
  lostSnapshots @4 :List(UInt32);
  unfinished @5 :Faults.Unfinished;
}

struct VmRequest {
  host @0 :UInt32;
  via @1 :Via;
  migrate @2 :Bool;
  publish @3 :Bool;
  offline @4 :List(UInt32);  # stores; the leader overwrites this field
}

struct Equal {               # the previous holder has left the in-sync stores identical
  seq @0 :UInt64;
  stores @1 :List(UInt32);
  openIds @2 :List(UInt64);  # one for each of `stores`
  resumePoint @3 :ResumePoint;  # absent unless the release has interrupted a resilver
}

struct ResumePoint {         # how far the target of a resilver equals the in-sync stores
  store @0 :UInt32;
  openId @1 :UInt64;
  incomplete @2 :Bool;
  after @3 :UInt32;          # the newest snapshot that is correct on the target
  snapshot @4 :UInt32;       # the one that was being copied; 0 for the head
  next @5 :UInt64;           # the first block that may differ
}

struct S3Backup {            # a backup that the slices of an S3 replica can read from
  address @0 :Text;
  generation @1 :UInt32;     # of its snapshot
}

struct SnapshotOwner {
  union {
    user @0 :Void;
    backup @1 :Text;         # the bucket
    schedule @2 :Text;
  }
}

struct Schedule {
  name @0 :Text;
  action @1 :ScheduleAction;
  selector @2 :Selector;
  timing @3 :Timing;
  timeZone @4 :Text;         # an IANA name
  retention @5 :Retention;
  paused @6 :Bool;
}

struct ScheduleAction {
  union {
    snapshot @0 :Void;
    backup @1 :Text;         # the bucket
  }
}

struct Selector {
  union {
    volume @0 :Uuid;
    labels @1 :List(Label);  # empty: all volumes
  }
}

struct Timing {
  union {
    every @0 :UInt64;        # seconds
    daily :group { minute @1 :UInt16; weekdays @2 :UInt8; }  # minutes after midnight; bit 0 is Monday
  }
}

struct Retention {           # all 0: everything is kept
  last @0 :UInt32;
  hourly @1 :UInt32;
  daily @2 :UInt32;
  weekly @3 :UInt32;
  monthly @4 :UInt32;
  yearly @5 :UInt32;
}

struct RunOutcome {
  union {
    succeeded @0 :UInt32;    # the number of the backup; 0 for a snapshot
    failed @1 :Text;
    cancelled @2 :Void;
  }
}

struct NewServer {
  cluster @0 :Uuid;          # nil: it has not joined a cluster yet
  uuid @1 :Uuid;
  name @2 :Text;
  address @3 :Text;
  subsystemNqn @4 :Text;
  labels @5 :List(Label);
}

struct NewStore {
  cluster @0 :Uuid;
  server @1 :UInt32;
  uuid @2 :Uuid;
  sizeBytes @3 :UInt64;
  address @4 :Text;          # empty: the server's address
  pool @5 :Text;             # level 14; empty: the default pool
}

struct NewHost {
  uuid @0 :Uuid;
  name @1 :Text;
  hostNqn @2 :Text;
}

struct NewVolume {
  id @0 :Uuid;
  name @1 :Text;
  sizeBytes @2 :UInt64;
  replicas @3 :UInt8;
  shardBytes @4 :UInt64;
  layout @5 :Layout;
  stride @6 :UInt16;         # 0: chosen by metad; 65535: the widest (level 14)
  minInSync @7 :UInt8;
  domain @8 :Domain;
  openAccess @9 :Bool;
  avoid @10 :List(UInt32);
  sectorSize @11 :SectorSize; # level 13; an earlier metad ignores it, so clients check the level first
  s3Replica @12 :Text;       # the bucket of its S3 replica; empty: none. Level 13
  keepSlowReplicas @13 :Bool; # level 14
  reservation @14 :Reservation; # level 14
  allowDegraded @15 :Bool;   # level 14
  offline @16 :List(UInt32); # level 14; filled in by the leader
  pool @17 :Text;            # level 14, like all that follow; empty: the default pool
  server @18 :Text;          # the server of its only full replica; empty: any
  iopsMax @19 :UInt64;       # 0: no limit
  bytesPerSMax @20 :UInt64;
  durableChecksums @21 :DurableChecksums; # level 15
}

struct Command {
  client @0 :Uuid;
  sequence @1 :UInt64;
  union {
    initCluster :group { uuid @2 :Uuid; name @3 :Text; }
    registerServer @4 :NewServer;
    registerStore @5 :NewStore;
    registerHost @6 :NewHost;
    createVolume @7 :NewVolume;
    deleteVolume @8 :Uuid;
    setDesiredAttachment :group { volume @9 :Uuid; host @10 :UInt32; }
    clearDesiredAttachment @11 :Uuid;
    attach :group { volume @12 :Uuid; host @13 :UInt32; }
    detach :group { volume @14 :Uuid; epoch @15 :UInt64; }
    forceDetach @16 :Uuid;
    setIsr :group { volume @17 :Uuid; epoch @18 :UInt64; seq @19 :UInt64; newIsr @20 :List(UInt32); }
    confirmSlice :group { store @21 :UInt32; nsid @22 :UInt32; sizeBlocks @55 :UInt64; }
    confirmSliceGone :group { store @23 :UInt32; nsid @24 :UInt32; }
    setServerStanding :group { server @25 :UInt32; standing @26 :Standing; }
    note :group { subject @27 :Subject; text @28 :Text; }
    addHost @29 :NewHost;
    removeHost @30 :UInt32;
    removeStore @31 :UInt32;
    removeServer @32 :UInt32;
    beginLineage @33 :UInt16;
    verifyMembership :group {
      volume @34 :Uuid; epoch @35 :UInt64; seq @36 :UInt64; foundSeq @37 :UInt64; isr @38 :List(UInt32);
      generations @77 :VolumeGenerations;  # as found on the stores
      sizeBlocks @108 :UInt64;             # of the smallest in-sync slice, if the volume has grown; otherwise 0
      unfinished @116 :Faults.Unfinished;         # as the stamps record it
    }
    maintain :group {
      volume @39 :Uuid; server @40 :UInt32;
      without @92 :List(UInt32);  # lost stores; the leader overwrites this field
    }
    assignMaintenance :group { volume @41 :Uuid; server @42 :UInt32; }
    createSnapshot :group { volumes @43 :List(Uuid); name @44 :Text; }
    completeSnapshot :group { volume @45 :Uuid; epoch @46 :UInt64; generation @47 :UInt32; held @64 :Bool; }
    deleteSnapshot :group { volume @48 :Uuid; generation @49 :UInt32; }
    deleteVolumeWithSnapshots @50 :Uuid;
    createView :group { id @51 :Uuid; name @52 :Text; volume @53 :Uuid; generation @54 :UInt32; }
    growVolume :group { volume @56 :Uuid; sizeBytes @57 :UInt64; }
    setSpaceLimits :group {  # 0: unchanged
      overcommitPercent @58 :UInt32; highWaterPercent @59 :UInt32;
      keepDeletedS @84 :UInt64;  # seconds plus one
      replaceAfterS @91 :UInt64; # seconds plus one
      evenOut @93 :Wish;
    }
    createClone :group {
      id @60 :Uuid; name @61 :Text; volume @62 :Uuid; generation @63 :UInt32; avoid @88 :List(UInt32);
    }
    holdSnapshot :group { volume @65 :Uuid; epoch @66 :UInt64; generation @67 :UInt32; }
    reportBlankSlice :group { store @68 :UInt32; nsid @69 :UInt32; }
    rollBack :group { volume @70 :Uuid; to @71 :UInt32; keepAs @72 :Text; }
    completeRollback :group { volume @73 :Uuid; epoch @74 :UInt64; to @75 :UInt32; before @76 :UInt32; }
    setLevel :group { level @78 :UInt16; without @79 :List(UInt32); withoutMembers @80 :List(UInt64); }
    witnessStore :group { store @81 :UInt32; life @82 :UInt64; }
    reportSetBack @83 :UInt32; # the store
    changeVolume :group { volume @85 :Uuid; change @86 :VolumeChange; }
    giveUpStore @87 :UInt32;
    setStoreStanding :group { store @89 :UInt32; standing @90 :Standing; }
    setMember :group {
      member @94 :UInt64; address @95 :Text;  # an empty address removes the member
      over @96 :UInt16;                       # its latest incarnation; the leader overwrites this field
      ifNotExists @118 :Bool;                 # refuse if the member was added at another address. Level 14
    }
    pauseServer :group {
      server @97 :UInt32; untilUnixMs @98 :UInt64;  # 0: end maintenance mode
      silent @99 :List(UInt32);               # servers; the leader overwrites this field
      unreadable @107 :List(UInt32);          # slices; the leader overwrites this field. Level 13
    }
    restoreVolume :group { new @100 :NewVolume; backup @101 :Text; }
    sliceArrived :group { store @102 :UInt32; nsid @103 :UInt32; }
    setSchedule :group { schedule @104 :Schedule; update @105 :Bool; }  # level 13
    deleteSchedule @106 :Text;                                          # level 13
    reportRevertedWithGateways :group { store @109 :UInt32; gateways @110 :List(UInt32); }  # level 13
    initSecureCluster :group { uuid @111 :Uuid; name @112 :Text; key @113 :UInt64; }        # level 13
    security @114 :Security.SecurityChange;                                                          # level 13
    evacuateSlowStore @115 :UInt32;  # sent by the leader; level 14
    recovery @117 :Recovery.RecoveryChange;  # level 14
    countRetention @119 :UInt64;  # milliseconds; sent by the leader; level 15
    holdSlices @120 :UInt32;  # a store; sent by the leader; level 15
    decideHeldSlice @121 :Recovery.HeldReport;  # level 15
  }
}

struct AttachGrant {
  volume @0 :Uuid;
  name @1 :Text;
  map @2 :VolumeMap;
  epoch @3 :UInt64;
  seq @4 :UInt64;
  isr @5 :List(UInt32);
  minInSync @6 :UInt8;
  slices @7 :List(SliceAddress);
  unverified @8 :Bool;       # metad was restored, so the stamps of the stores must be read first
  heldSince @9 :UInt64;
  generations @10 :VolumeGenerations;
  view @11 :UInt32;          # the generation that a view shows; 0: not a view
  rollbackTo @12 :UInt32;    # 0: no rollback is in progress
  rollbackBefore @13 :UInt32;
  lives @14 :List(UInt64);   # the last reported open ID of each store in `slices`; 0: none
  givenUp @15 :List(UInt32); # stores that were declared lost
  via @16 :Via;
  sectorSize @17 :SectorSize;
  ticket @18 :List(UInt8);   # empty: none
  hasEqualStores @19 :Bool;
  equal @20 :Equal;
  isCopy @21 :Bool;          # a clone or a view; false below level 15
}

struct Reply {
  union {
    done @0 :Void;
    server @1 :UInt32;
    store @2 :UInt32;
    host @3 :UInt32;
    volume @4 :Uuid;
    granted @5 :AttachGrant;
    isrSet @6 :UInt64;
    fenced @7 :UInt64;
    stale :group { seq @8 :UInt64; isr @9 :List(UInt32); }
    refused @10 :Refusal;
    kept @11 :List(UInt32);
    guessesRecorded @12 :UInt64;  # level 14; the position of the report, counted like a desired index
  }
}

# ---- desired state -----------------------------------------------------------------------------

struct DesiredSlice {
  store @0 :UInt32;
  storeUuid @1 :Uuid;
  nsid @2 :UInt32;
  volume @3 :Uuid;
  sizeBlocks @4 :UInt64;
  shape @5 :Shape;
  position @6 :UInt16;
  openAccess @7 :Bool;
  confirmed @8 :Bool;
  remove @9 :Bool;
  generations @10 :VolumeGenerations;  # absent: drop nothing
  hasBlocks @11 :UInt64;
  parentNsid @12 :UInt32;    # 0: not a clone
  parentGeneration @13 :UInt32;
  backup @14 :Text;          # the backup to fetch the first snapshot from; empty: none
  isS3 @15 :Bool;            # it belongs to an S3 replica, and `s3` is set
  s3 @16 :S3Backup;          # the newest backup
  independent @17 :Bool;     # flatten the slice if it has a parent
  access @18 :Security.SliceAccess;
  reservedBytes @19 :UInt64; # its share of the volume's reservation
  awaitsInventory @20 :Bool; # do not create it if it is missing
  awaitedStamp @21 :UInt64;  # not 0: postpone `remove`, or else report a stamp with at least this seq
  guessesClearedIndex @22 :UInt64; # when the volume's guesses were last cleared, counted like a desired index; 0: never
  held @23 :Bool;            # metad awaits `decideHeldSlice`, even if the slice is missing
  durableChecksums @24 :Bool;
  reservationExcludesSnapshots @25 :Bool;
}

struct DesiredAttachment {
  volume @0 :Uuid;
  name @1 :Text;
  sizeBlocks @2 :UInt64;
  wanted @3 :Bool;
  ready @4 :Bool;
  epoch @5 :UInt64;          # 0: not attached
  slices @6 :List(SliceAddress);
  generations @7 :VolumeGenerations;
  newest @8 :UInt64;         # the volume's newest epoch; 0: none yet, or metad is too old to send it
  content @9 :Content;
  unverified @10 :Bool;      # `generations` come from a metadata backup
  ticket @11 :List(UInt8);   # for `epoch`; empty: none
  keepSlowReplicas @12 :Bool;
  iopsMax @13 :UInt64;       # 0: no limit
  bytesPerSMax @14 :UInt64;
  isVm @15 :Bool;
  vm @16 :VmAttachment;
  revertedStores @17 :List(UInt32);  # in sync, but their disks were reverted or replaced
  guesses @18 :Faults.HeadGuesses;   # empty below level 15
}

enum PairRole { sole @0; holder @1; standby @2; }

struct VmAttachment {
  assignment @0 :UInt64;
  role @1 :PairRole;
  isTarget @2 :Bool;
  requested @3 :Bool;        # the standby has asked for a switchover
  via @4 :Via;
  sectorSize @5 :SectorSize;
  requiredStores @6 :List(UInt32);  # a standby must reach these before it creates its device
}

struct StoreAddress {
  store @0 :Uuid;
  address @1 :Text;          # empty: the address of its server
}

struct DesiredMaintenance {
  volume @0 :Uuid;
  name @1 :Text;
  dueIndex @2 :UInt64;       # increases when a failed attempt may succeed
  generations @3 :VolumeGenerations;
  rollbackTo @4 :UInt32;     # 0: no rollback is in progress
  rollbackBefore @5 :UInt32;
  unverified @6 :Bool;       # `generations` come from a metadata backup
  epoch @7 :UInt64; ticket @8 :List(UInt8);  # while the server holds the volume and security is on
  fewestInSync @9 :UInt8;    # the lowest number of in-sync replicas of a shard
}

# ---- questions and answers ---------------------------------------------------------------------

struct HealthSummary {       # of the volumes that are not deleted
  healthy @0 :UInt32;
  degraded @1 :UInt32;
  unavailable @2 :UInt32;
  worst @3 :List(VolumeView);  # a few, the worst first
  late @4 :UInt32;           # those with a scheduled backup or snapshot that is late
  lateNames @5 :List(Text);  # a few of them
}

struct Filter {
  name @0 :Text;             # empty: all
  version @1 :UInt64;        # wait until the version differs from this one; 0: answer at once
  after @2 :Text;            # the `next` cursor of the previous page; empty: the first page
  most @3 :UInt32;           # the approximate page size; 0: no limit
}

struct Question {
  union {
    command @0 :Command;
    memberStatus @1 :Void;
    cluster @2 :Void;
    servers @3 :Filter;
    stores @4 :Filter;
    hosts @5 :Filter;
    volumes @6 :Filter;
    resilvers @7 :Filter;
    plan @8 :NewVolume;
    fsck @9 :Void;
    events :group { after @10 :UInt64; wait @11 :Bool; }
    watchSlices :group {
      server @12 :UInt32; after @13 :UInt64;
      known @28 :UInt64;     # the `token` of the client's list, to get only the changes; 0: the full list
    }
    watchAttachments :group { host @14 :UInt32; after @15 :UInt64; known @29 :UInt64; }
    report @16 :Report;
    snapshots @17 :Filter;   # by VOLUME or VOLUME@NAME
    upgrade @18 :Void;
    room @19 :NewVolume;     # the largest possible size of this volume; its own size is ignored
    moves :group {           # also plans a drain of the stores in `empty`, and a rebalance if `even` is set
      empty @20 :List(UInt32); even @21 :Bool;
      # unless `replicas` is 0, also plans this change of a volume's replicas
      replicas @25 :UInt8; volume @26 :Uuid; domain @27 :Domain; stride @30 :UInt16;
      # plans that change as if the volume had first been assigned to `pool`. Level 14
      changesPool @49 :Bool; pool @50 :Text;
    }
    members @22 :Void;       # as the leader sees them
    handOver :group {        # transfers leadership, if `from` is the leader
      from @23 :UInt64; to @24 :UInt64;  # to 0: any suitable member
    }
    schedules @31 :Void;     # level 13
    health @32 :Void;
    dryRun @33 :List(Command);  # would these be accepted, in this order? Changes nothing
    security @34 :Void;      # level 13, like all that follow
    token @35 :Security.NewToken;
    join :group { token @36 :Security.Secret; name @37 :Text; publicKey @38 :List(UInt8); }
    joinMember :group { token @39 :Security.Secret; member @40 :UInt64; client @41 :Uuid; }
    certificate :group { uuid @42 :Uuid; publicKey @43 :List(UInt8); }
    watchKeys @44 :List(UInt64);  # the keys of the caller's certificates
    rekey @45 :Void;
    dataPathPolicy @46 :Void;
    hostSecrets @47 :UInt32; # of a standard host
    leftovers @48 :Uuid;     # of this volume; nil: of all. Since release 0.4
    commands @51 :List(Command);  # independent commands, which share a log entry. Level 15
    buckets @52 :Void;       # level 15, like all that follow
    bucketSecrets :group { names @53 :List(Text); after @54 :UInt64; }  # no names: all; `after` 0: answer at once
    setBucket @55 :Security.NewBucket;
  }
}

struct Answer {
  union {
    notLeader :group {
      known @0 :Bool; leader @1 :MemberAddress;
      heirs @49 :List(MemberAddress); # the current members, if this one was removed; otherwise empty
    }
    unavailable @2 :Text;
    refused @3 :Refusal;
    command :group { index @4 :UInt64; reply @5 :Reply; }
    memberStatus @6 :MemberStatus;
    cluster @7 :ClusterView;
    servers :group { version @8 :UInt64; list @9 :List(ServerView); next @36 :Text; }  # next empty: the last page
    stores :group { version @10 :UInt64; list @11 :List(StoreView); next @37 :Text; }
    hosts :group { version @12 :UInt64; list @13 :List(HostView); next @38 :Text; }
    volumes :group { version @14 :UInt64; list @15 :List(VolumeView); next @39 :Text; }
    resilvers :group { version @16 :UInt64; running @17 :List(ResilverView); history @18 :List(ResilverView); }
    plan @19 :Plan;
    fsck @20 :List(Text);
    events @21 :List(Event);
    slices :group {
      index @22 :UInt64; slices @23 :List(DesiredSlice); hostNqns @24 :List(Text);
      maintenance @28 :List(DesiredMaintenance);
      token @41 :UInt64;     # identifies the full list; 0: metad is too old to send it
      changes @42 :Bool;     # an incremental update to the list `known`, with the removals below
      goneSlices @43 :List(UInt32); goneNqns @44 :List(Text); goneMaintenance @45 :List(Uuid);
      policy @57 :Security.DataPathPolicy; hostSecrets @58 :List(Security.HostSecrets);
      samePolicy @59 :Bool;  # these two are as in the list `known`, and are not sent
      level @64 :UInt16;     # the cluster's level; 0: metad is too old to send it
      address @68 :Text;     # the server's address as metad has recorded it; empty: metad is too old to send it
      storeAddresses @69 :List(StoreAddress);  # the same for each of its stores
    }
    attachments :group {
      index @25 :UInt64; list @26 :List(DesiredAttachment);
      token @46 :UInt64; changes @47 :Bool; gone @48 :List(Uuid);
      policy @60 :Security.DataPathPolicy; samePolicy @61 :Bool;
      level @66 :UInt16;     # the cluster's level; 0: metad is too old to send it
      hostCount @67 :UInt32; # the hosts of the cluster; sent with the level
    }
    reported @27 :Bool;        # false: send the contents, this leader does not have them
    snapshots :group { version @29 :UInt64; list @30 :List(SnapshotView); next @40 :Text; }
    upgrade @31 :UpgradeView;
    room @32 :UInt64;        # bytes
    moves @33 :List(Move);
    members @34 :List(MemberView);
    handedOver @35 :MemberAddress;  # the new leader
    schedules @50 :SchedulesView;
    health @51 :HealthSummary;
    dryRun @52 :UInt32;      # the number of commands, which would all be accepted
    security @53 :Security.SecurityView;
    secret @54 :Security.Secret;      # a token, or the text of cluster.key
    issued @55 :Security.Issued;
    keys @56 :List(UInt64);  # oldest first
    dataPathPolicy @62 :Security.DataPathPolicy;
    hostSecrets @63 :List(Security.HostSecrets);
    leftovers @65 :Recovery.Leftovers;
    replies @70 :List(Reply);  # one for each of `commands`
    buckets @71 :Security.BucketsView;
    bucketSecrets @72 :Security.BucketSecrets;
  }
}
