----------------------------- MODULE FullStores -----------------------------
(***************************************************************************)
(* One block on stores that run out of space (rules Y1 to Y5).             *)
(*                                                                         *)
(*   model     code                                                        *)
(*   full      Replicas::full                                              *)
(*   Send      Replicas::next_to_write, and the store's answer             *)
(*   Fail      Piece::evaluate_refusal, Replicator::on_failed              *)
(*   Remove    Replicator::is_removable_for_space                          *)
(*   Vote      reconcile/vote.rs, Ballot::best                             *)
(*   Retry     SpaceQueue                                                  *)
(*                                                                         *)
(* Abstractions: a store needs space only while it lacks the block, and    *)
(* other volumes take and free that space at any time. Writes are durable, *)
(* no store fails, and the membership changes atomically; ReplicatedShard  *)
(* covers those. One write is outstanding at a time.                       *)
(***************************************************************************)
EXTENDS Naturals, FiniteSets, TLC

CONSTANTS Stores, MinInSync, MaxWrites, MaxCrash,
          FUndo,    \* a vote follows a write that only some members took
          FRefused, \* the vote prefers the copy of a member without space
          FSpare,   \* a full member leaves only if the volume can spare it
          FCancel   \* a write that has ended is not retried

VARIABLES val,       \* the value on each store; 0: it lacks the block
          room,      \* the stores that have space
          isr, full,
          stage,     \* of the newest write: "idle", "running" or "waiting"
          last,      \* its value
          done, refused,
          undecided, \* the block needs a vote
          prefer,    \* the members whose copy the vote prefers
          acked,     \* the newest acknowledged value
          failed,    \* the values of the writes that ended with ENOSPC since the last crash
          crashes

vars == <<val, room, isr, full, stage, last, done, refused, undecided, prefer, acked, failed, crashes>>

CopiesMin == IF MinInSync > 2 THEN MinInSync ELSE 2
Refuses(s, v) == v # 0 /\ val[s] = 0 /\ s \notin room

Init == /\ val = [s \in Stores |-> 0] /\ room \in SUBSET Stores
        /\ isr = Stores /\ full = {}
        /\ stage = "idle" /\ last = 0 /\ done = {} /\ refused = {}
        /\ undecided = FALSE /\ prefer = {}
        /\ acked = 0 /\ failed = {} /\ crashes = 0

ChangeRoom(s) ==
  /\ room' = IF s \in room THEN room \ {s} ELSE room \cup {s}
  /\ UNCHANGED <<val, isr, full, stage, last, done, refused, undecided, prefer, acked, failed, crashes>>

Probe(s) ==
  /\ s \in full \cap room /\ full' = full \ {s}
  /\ UNCHANGED <<val, room, isr, stage, last, done, refused, undecided, prefer, acked, failed, crashes>>

Run == stage' = "running" /\ done' = {} /\ refused' = {}

Issue ==
  /\ stage = "idle" /\ last < MaxWrites /\ last' = last + 1 /\ Run
  /\ UNCHANGED <<val, room, isr, full, undecided, prefer, acked, failed, crashes>>

Retry ==
  /\ stage = "waiting" \/ (~FCancel /\ stage = "idle" /\ last \in failed)
  /\ Run
  /\ UNCHANGED <<val, room, isr, full, last, undecided, prefer, acked, failed, crashes>>

\* The wait times out, or its client leaves.
GiveUp ==
  /\ stage = "waiting" /\ stage' = "idle" /\ failed' = failed \cup {last}
  /\ UNCHANGED <<val, room, isr, full, last, done, refused, undecided, prefer, acked, crashes>>

\* Full members go first. The others get the write together, so one may take it after another has refused it.
Send(s) ==
  /\ stage = "running" /\ s \in isr \ (done \cup refused)
  /\ s \in full \/ (full \cap isr) \subseteq (done \cup refused)
  /\ IF Refuses(s, last)
       THEN refused' = refused \cup {s} /\ full' = full \cup {s} /\ UNCHANGED <<val, done>>
       ELSE val' = [val EXCEPT ![s] = last] /\ done' = done \cup {s} /\ UNCHANGED <<refused, full>>
  /\ UNCHANGED <<room, isr, stage, last, undecided, prefer, acked, failed, crashes>>

Ack ==
  /\ stage = "running" /\ isr \subseteq done
  /\ stage' = "idle" /\ acked' = last /\ undecided' = FALSE /\ prefer' = {}
  /\ UNCHANGED <<val, room, isr, full, last, done, refused, failed, crashes>>

Fail ==
  /\ stage = "running" /\ refused # {} /\ stage' = "waiting"
  /\ undecided' = (undecided \/ (done # {} /\ FUndo)) /\ prefer' = IF undecided' THEN refused ELSE {}
  /\ UNCHANGED <<val, room, isr, full, last, done, refused, acked, failed, crashes>>

Remove(s) ==
  /\ stage = "running" /\ s \in refused
  /\ Cardinality(isr \ (full \cup {s})) >= IF FSpare THEN CopiesMin ELSE 1
  /\ isr' = isr \ {s} /\ full' = full \ {s} /\ refused' = refused \ {s} /\ prefer' = prefer \ {s}
  /\ UNCHANGED <<val, room, stage, last, done, undecided, acked, failed, crashes>>

\* A round copies the source to the members that have space. Without FRefused, the others are removed.
Vote(source) ==
  /\ undecided /\ stage # "running"
  /\ source \in IF prefer # {} THEN prefer ELSE isr
  /\ LET without == {s \in isr : Refuses(s, val[source])} IN
       /\ val' = [s \in Stores |-> IF s \in isr \ without THEN val[source] ELSE val[s]]
       /\ IF FRefused THEN prefer' = without /\ undecided' = (without # {}) /\ isr' = isr
                      ELSE prefer' = {} /\ undecided' = FALSE /\ isr' = isr \ without
  /\ UNCHANGED <<room, full, stage, last, done, refused, acked, failed, crashes>>

\* The next client knows only that the block was written recently.
Crash ==
  /\ crashes < MaxCrash /\ crashes' = crashes + 1
  /\ stage' = "idle" /\ full' = {} /\ undecided' = TRUE /\ prefer' = {}
  /\ failed' = IF undecided THEN {} ELSE failed
  /\ UNCHANGED <<val, room, isr, last, done, refused, acked>>

Next == \/ Issue \/ Retry \/ GiveUp \/ Ack \/ Fail \/ Crash
        \/ \E s \in Stores : ChangeRoom(s) \/ Probe(s) \/ Send(s) \/ Remove(s) \/ Vote(s)

Spec == Init /\ [][Next]_vars

Readable == stage # "running" /\ ~undecided

\* Whenever the block can be read, all members have the same value, and it is not older than the acknowledged one.
EqualOK == Readable => \A s, t \in isr : val[s] = val[t] /\ val[s] >= acked

\* Lack of space costs neither the second copy nor the minimum.
CopiesOK == Cardinality(isr) >= CopiesMin

\* A write that has ended with ENOSPC is never read, unless the client crashed before it had undone the write.
FailedOK == Readable => \A s \in isr : val[s] \notin failed

\* Some copy can always be given to all members, so a vote needs no space to end.
SourceOK == \E source \in isr : \A s \in isr : ~Refuses(s, val[source])

NeverRemoved == isr = Stores

Symm == Permutations(Stores)
=============================================================================
