@0xed974f761e7a5f4b;
# The messages of `control.capnp` that concern identities, tokens and cluster keys. They need level 13. The
# compatibility rules of that file apply.

using Control = import "control.capnp";

enum SecurityMode { off @0; optional @1; required @2; }
enum Role { metad @0; storage @1; client @2; csi @3; backup @4; admin @5; viewer @6; }

struct SecurityChange {      # a `key` is the ID of a cluster key
  union {
    begin @0 :UInt64;        # the key
    require @1 :Bool;        # force
    relax @2 :Void;
    revoke @3 :Control.Uuid;
    addKey @4 :UInt64;
    finishRekey @5 :Bool;    # force
    giveToCsi @6 :Control.Uuid;      # a volume
    join @7 :NewIdentity;
    claim :group { uuid @8 :Control.Uuid; publicKey @9 :List(UInt8); }
    observe @10 :Certificate;
  }
}

struct Certificate {
  uuid @0 :Control.Uuid;
  role @1 :Role;
  serial @2 :UInt64;
  key @3 :UInt64;
}

struct NewIdentity {
  uuid @0 :Control.Uuid;
  role @1 :Role;
  name @2 :Text;
  publicKey @3 :List(UInt8);
  namedTokenUnixMs @4 :UInt64;  # when the token was made, if it was made for this name; otherwise 0
}

struct SecurityView {
  mode @0 :SecurityMode;
  keys @1 :List(UInt64);     # oldest first; two during a rotation
  identities @2 :List(IdentityView);
  withoutCertificate @3 :List(DaemonView);
  plaintextPeers @4 :List(PlaintextPeer);
  membersWithoutKey @5 :List(Control.MemberAddress);  # those that lack the newest key, or do not answer
  revocations @6 :UInt32;
}

struct IdentityView {
  uuid @0 :Control.Uuid;
  role @1 :Role;
  name @2 :Text;
  serial @3 :UInt64;
  key @4 :UInt64;
  revoked @5 :Bool;
}

struct DaemonView {
  uuid @0 :Control.Uuid;
  role @1 :Role;
  name @2 :Text;
}

struct PlaintextPeer {
  address @0 :Text;          # without the port
  program @1 :Text;
  connections @2 :UInt32;    # that are open now
  lastUnixMs @3 :UInt64;     # when it last opened or closed one
}

struct NewToken {
  role @0 :Role;
  name @1 :Text;             # empty: any unused name
  member @2 :UInt64;         # for the role metad; otherwise 0
  validS @3 :UInt64;
}

struct Issued {
  uuid @0 :Control.Uuid;
  name @1 :Text;
  certificates @2 :Text;     # PEM: one certificate and its authority for each cluster key
}

struct Secret {
  text @0 :Text;
}
