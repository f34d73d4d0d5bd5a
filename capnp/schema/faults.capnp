@0xa24e839cd74157dd;

# What metad knows about unfinished operations, guessed blocks and slow stores.

using import "control.capnp".Uuid;

# The operation that may have left a volume with partial contents. Level 14.
struct Unfinished {
  union {
    nothing @0 :Void;
    import @1 :Void;
    restore @2 :Void;
    rollback :group { to @3 :UInt32; before @4 :UInt32; }  # snapshots
    resilver @5 :Void;  # level 15
  }
}

# Blocks that a store has kept although nothing could verify them. Level 14.
struct GuessedRange {
  start @0 :UInt64;
  blocks @1 :UInt64;
  isApproximate @2 :Bool;    # it may include blocks that were not guessed
}

struct HeadGuesses {         # the listed blocks that the head may still have
  version @0 :UInt64;
  ranges @1 :List(GuessedRange);
}

struct GuessesView {
  revision @0 :UInt64;
  reportedUnixMs @1 :UInt64;
  bytes @2 :UInt64;          # 0: the volume has no guessed blocks
  isApproximate @3 :Bool;    # `bytes` is an upper limit
  ranges @4 :List(GuessedRange);  # only if the request names the volume
}

struct SlowReplica {
  volume @0 :Uuid;
  store @1 :UInt32;
}

struct SlowStoreView {
  hostCount @0 :UInt32;      # the hosts that report the store
  hosts @1 :List(Text);      # the first few of them
  evacuated @2 :Bool;        # metad has begun to evacuate it
  willBeEvacuated @3 :Bool;  # `evacuatedInS` is set
  evacuatedInS @4 :UInt64;
  obstacle @5 :Text;         # why metad does not evacuate it; empty: nothing prevents that
}

struct S3Check {             # what a scheduler or `backup verify` found in the bucket of an S3 replica
  union {
    reachable @0 :Void;
    unreachable @1 :Text;    # the error
    damaged @2 :Text;        # the lost or corrupt object
  }
}
