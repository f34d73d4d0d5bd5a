--------------------------- MODULE CrashIntegrity ---------------------------
(****************************************************************************)
(* Checksums and crash recovery for the blocks of one region: the J, I, Q   *)
(* and P rules of docs/internals/replication-integrity.md. The host and any *)
(* stores crash, together or one after another, and a disk corrupts a block *)
(* at any time. The client votes, settles, removes members and resilvers    *)
(* them, while the stores journal, scrub and heal.                          *)
(*                                                                          *)
(* Abstractions. Every block is mapped, and there are no snapshots, failed  *)
(* writes, unreadable sectors or blank stores. Fencing works and metad      *)
(* answers at once; ReplicatedShard has both. A command and its answer are  *)
(* one step, but a write may also reach a store just before its crash. A    *)
(* store that has crashed is offline until the client opens it. An entry    *)
(* that rides with a later record counts as journaled at the device flush   *)
(* that covered it. Q1 may choose any proven copy.                          *)
(*                                                                          *)
(*   here                        code in client/volume/src/core             *)
(*   Open, SendSettle            settle.rs                                  *)
(*   Attach                      attach.rs                                  *)
(*   Supported, Guessable        repair/reconcile/source.rs                 *)
(*   Inspect .. EndVote          repair/reconcile/vote.rs                   *)
(*   StartResilver .. Join       repair/resilver.rs, changed_blocks.rs      *)
(****************************************************************************)
EXTENDS Integers, FiniteSets, TLC

CONSTANTS
  Stores, Blocks,
  MaxWrites,
  MaxCrash,
  Crashes,       \* what may crash at once: the "host", any "stores", the host and "some" stores, or "all"
  MaxCorrupt,
  MaxBreak,      \* lost connections and clean restarts of a store
  MaxRemove,
  MaxResilver,
  Optional,      \* the optional steps: "settle", "delay" (of a Settle), "clear", "checkpoint", "heal", "keep"
  OneChecksum,   \* all versions of a block have the same checksum, as if it contained its own CRC32C
  FCovered,      \* J1: a checksum is journaled only after a flush has covered its data
  FOpen,         \* J2: the first open of an epoch journals the checksums
  FClear,        \* J2: so does the clearing of a write-intent bit
  FCheckpoint,   \* J3: a checkpoint stores the checksums whose entries it frees
  FKeep,         \* I1: a crash discards no checksum
  FNoHeal,       \* I2: a doubtful block is not healed
  FHealSettled,  \* I9: nor is a block that is recent on either store
  FChecked,      \* I3: a block that is proven, confirmed or written stops being unchecked
  FStop,         \* I3: a slice stays unchecked across a clean stop
  FFinding,      \* I4: replay restores the findings
  FOrder,        \* I4: a finding is not journaled before the block's checksum
  FKeepPeers,    \* I5: a store keeps its crash peers for the client after one that survived the crash
  FUnflushed,    \* I5: it also passes on which blocks they may have lost
  FEarlier,      \* I5: the removed crash peers of a slice that opens again still vote
  FOnlyConfirm,  \* I5: they can only confirm a member's content
  FListed,       \* I8: but they are full crash peers for the blocks that the slice has listed as undecided
  FUnlisted,     \* I8: a write removes its block from that list
  FMissedWrite,  \* I5: a removed member is no crash peer for a block that was written without it
  FStamped,      \* I5: a vote waits for the stamps of a removal
  FDigest,       \* Q: copies are compared by digest, not by checksum
  FProven,       \* Q1: a proven copy comes first
  FAgree,        \* Q2: agreement is no guess
  FPeers,        \* Q3: the crash peers vote
  FOnlyPeers,    \* Q3: no other out-of-sync store votes
  FMaybeLost,    \* Q3: a crash peer that may have lost a write can only confirm a member's content
  FRecord,       \* Q4: a guess is recorded
  FKeptDoubt,    \* Q6: a crash peer that joins with its own copy stays unchecked
  FFua,          \* Q: the copies of a vote are durable
  FWait,         \* C1: a read waits for the vote
  FUndecided,    \* S2: a member that is removed misses the blocks that await a vote
  FCoarse,       \* P1: after a crash, all marked blocks are recent and changed
  FChanged,      \* P1: a block stays changed while a store is out of sync
  FCompare,      \* ADR 0058: a store that crashed with the host is compared before it rejoins
  FReconciled,   \* P2: no Settle while blocks await a vote
  FDrain,        \* P2: a Settle waits for the writes in flight at the previous one
  FPrevious,     \* P2: a store settles only what it finished before the previous Settle
  FDurable,      \* P2: a Settle makes data and checksums durable
  FUnsettled     \* P3: the client recovers the unsettled blocks of a store that has crashed

VARIABLES
  st,    \* each store's slice, with its copy of each block
  isr,   \* the members
  cl,    \* the client: whether it serves, the blocks that await a vote, and the resilver
  rep,   \* what the client knows about each store
  op,    \* the operation that holds the lock of each block
  host,  \* for the invariants: what each block may contain, and whether a guess was recorded
  used   \* budgets

vars == <<st, isr, cl, rep, op, host, used>>
Symmetry == Permutations(Stores)

Bad  == -1   \* corrupt content; the host writes 1, 2, ... over the initial 0
None == -2
Crc(v) == IF OneChecksum /\ v # Bad THEN 0 ELSE v

\* A checksum, and the content that was found to be corrupt.
Entry(v) == [crc |-> Crc(v), found |-> None]
NoEntry  == [crc |-> None, found |-> None]

NewCopy == [
  data      |-> 0,         \* what the device returns
  older     |-> {},        \* what else it may return after a power cut
  sum       |-> Entry(0),  \* in memory; pending while it differs from Durable
  journaled |-> NoEntry,
  stored    |-> Entry(0),
  unchecked |-> FALSE,
  recent    |-> 0,         \* the number of Settles until the block is settled
  changed   |-> FALSE,
  settled   |-> TRUE]      \* for the invariants: unlike `recent`, it survives a crash

NewReplica == [
  open      |-> FALSE,
  opened    |-> FALSE,     \* the store has this client's epoch
  crashed   |-> FALSE,     \* it has a new incarnation since then
  reopened  |-> FALSE,     \* its slice has become unchecked since then, perhaps at a clean restart
  suspect   |-> FALSE,
  unflushed |-> {},
  current   |-> {},        \* the unsettled blocks, from the newest to those of the Settle in flight
  previous  |-> {},
  settling  |-> {},
  settle    |-> {},        \* the all_in_sync flag of the Settle in flight
  barrier   |-> {},        \* the writes that the next Settle waits for
  peerFor   |-> {},        \* the blocks for which it is a crash peer, because this client has removed it
  maybeLost |-> {},        \* those of them that were unflushed when it crashed
  kept      |-> {},        \* the missed blocks that its resilver skips
  known     |-> FALSE,     \* `missed` is complete
  missed    |-> {}]

NewClient == [serves |-> FALSE, todo |-> {}, target |-> {}, complete |-> FALSE]

\* `kind` is "write", "inspect" or "plan" (the halves of a vote), "repair" (R2) or "resilver".
Idle == [kind |-> "idle", value |-> None, done |-> {}, reports |-> {}, source |-> {}, guess |-> FALSE,
         chosen |-> None, confirm |-> {}, to |-> {}, outdated |-> FALSE,
         again |-> FALSE]  \* the block was scheduled once more during its vote

Init ==
  /\ st = [s \in Stores |-> [copy |-> [b \in Blocks |-> NewCopy], marked |-> TRUE, stamp |-> Stores,
                             unchecked |-> FALSE,
                             atCrash   |-> {},     \* the crash peers
                             peers     |-> {},     \* those that it names to its client
                             removed   |-> {},     \* those that a stamp has removed, which it keeps durably
                             earlier   |-> {},     \* the same, when the slice opened
                             undecided |-> {},     \* the blocks that they still hold, which it keeps durably
                             survivor  |-> FALSE,  \* that client was attached at the crash
                             unflushed |-> {}]]    \* the blocks that the peers may have lost
  /\ isr = Stores
  /\ cl = [NewClient EXCEPT !.serves = TRUE]
  /\ rep = [s \in Stores |-> [NewReplica EXCEPT !.open = TRUE, !.opened = TRUE, !.known = TRUE]]
  /\ op = [b \in Blocks |-> Idle]
  /\ host = [b \in Blocks |-> [now |-> {0}, afterCrash |-> {0}, guessed |-> FALSE]]
  /\ used = [writes |-> 0, crash |-> 0, corrupt |-> 0, break |-> 0, remove |-> 0, resilver |-> 0]

Spend(what, max) == used[what] < max /\ used' = [used EXCEPT ![what] = @ + 1]

-----------------------------------------------------------------------------
\* A store. `x` is a copy of a block, and `z` a slice.

Copy(s, b) == st[s].copy[b]
Each(z, F(_)) == [z EXCEPT !.copy = [b \in Blocks |-> F(z.copy[b])]]

State(x) == IF Crc(x.data) = x.sum.crc THEN "proven"
            ELSE IF x.unchecked /\ x.sum.found # x.data THEN "doubtful" ELSE "corrupt"
IsProven(s, b) == State(Copy(s, b)) = "proven"

Durable(x)   == IF x.journaled = NoEntry THEN x.stored ELSE x.journaled
Flushed(x)   == [x EXCEPT !.older = {}]
Journaled(x) == IF x.sum = Durable(x) THEN x ELSE [x EXCEPT !.journaled = x.sum]
Synced(x)    == Journaled(Flushed(x))
Checked(x)   == [x EXCEPT !.unchecked = @ /\ ~FChecked]
Coarse(x)    == [x EXCEPT !.recent = 2, !.changed = TRUE]

\* The effect of any read.
Verified(x) ==
  CASE State(x) = "proven"   -> Checked(x)
    [] State(x) = "doubtful" -> x
    [] State(x) = "corrupt"  -> [x EXCEPT !.sum.found = x.data,
                                          !.journaled = IF FOrder THEN @ ELSE [Durable(x) EXCEPT !.found = x.data]]
Verify(s, b) == st' = [st EXCEPT ![s].copy[b] = Verified(@)]

\* The effect of a client's Inspect.
Inspected(s, b) ==
  LET z     == st[s]
      state == State(z.copy[b])
      lists == state = "doubtful" /\ z.removed # {} /\ z.earlier \subseteq z.atCrash /\ b \notin z.unflushed
  IN st' = [st EXCEPT ![s].copy[b] = Verified(@),
                      ![s].undecided = IF lists THEN @ \cup {b} ELSE IF state = "proven" THEN @ \ {b} ELSE @]

Written(x, v, fua) ==
  [Coarse(Checked(x)) EXCEPT !.data = v, !.older = IF fua THEN {} ELSE (@ \cup {x.data}) \ {v},
                             !.sum = Entry(v), !.settled = FALSE]

WithDoubt(z, unchecked, peers, earlier) ==
  [Each(z, LAMBDA x : [x EXCEPT !.unchecked = unchecked])
     EXCEPT !.unchecked = unchecked, !.atCrash = peers, !.peers = peers, !.survivor = FALSE, !.unflushed = {},
            !.removed = earlier, !.earlier = earlier]
AllChecked(z) == [WithDoubt(z, FALSE, {}, {}) EXCEPT !.undecided = {}]
Unchecked(z)  == IF z.marked THEN WithDoubt(z, TRUE, z.stamp, z.removed) ELSE z

\* The slice after a crash that left the contents `left` on its disk.
Replayed(z, left) ==
  LET IsNew(b) == left[b] \notin z.copy[b].older \cup {z.copy[b].data}
      marked   == z.marked \/ \E b \in Blocks : IsNew(b)
      coarse   == marked /\ FCoarse
      Sum(b)   == IF marked /\ ~FKeep THEN Entry(left[b])
                  ELSE [Durable(z.copy[b]) EXCEPT !.found = IF FFinding THEN @ ELSE None]
  IN Unchecked([z EXCEPT !.marked = marked, !.undecided = {b \in @ : ~IsNew(b)}, !.copy = [b \in Blocks |->
       [z.copy[b] EXCEPT !.data = left[b], !.older = {}, !.sum = Sum(b), !.recent = IF coarse THEN 2 ELSE 0,
                         !.changed = coarse, !.settled = @ /\ ~IsNew(b)]]])

Settled(z, allInSync) ==
  LET One(x) == IF x.recent = 2 /\ FPrevious THEN [x EXCEPT !.recent = 1]
                ELSE [(IF FDurable /\ x.recent > 0 THEN Synced(x) ELSE x)
                        EXCEPT !.recent = 0, !.settled = TRUE, !.changed = @ /\ ~allInSync /\ FChanged]
  IN AllChecked(Each(z, One))

Local(s, b, x) == st' = [st EXCEPT ![s].copy[b] = x] /\ UNCHANGED <<isr, cl, rep, op, host, used>>

Journal(s, b) ==
  /\ Copy(s, b).sum # Durable(Copy(s, b))
  /\ Local(s, b, IF FCovered THEN Synced(Copy(s, b)) ELSE Journaled(Copy(s, b)))

Checkpoint(s, b) ==
  /\ Copy(s, b).journaled # NoEntry
  /\ Local(s, b, [Copy(s, b) EXCEPT !.journaled = NoEntry, !.stored = IF FCheckpoint THEN Copy(s, b).journaled ELSE @])

Scrub(s, b) == State(Copy(s, b)) = "corrupt" /\ Local(s, b, Verified(Copy(s, b)))

\* ADR 0011: a copy with the right checksum is a guess, unless the healer trusts its source. Such a guess is always
\* right if the versions have different checksums. With OneChecksum the healer does not guess.
IsTrusted(s, t, b) ==
  \/ ~Copy(s, b).changed /\ ~Copy(t, b).changed
  \/ /\ \E member \in isr : t \in st[member].stamp
     /\ FHealSettled => Copy(s, b).recent = 0 /\ Copy(t, b).recent = 0
MayHeal(x, v) == (State(x) = "corrupt" \/ (State(x) = "doubtful" /\ ~FNoHeal)) /\ Crc(v) = x.sum.crc
Heal(s, b, v) == MayHeal(Copy(s, b), v) /\ Local(s, b, [Copy(s, b) EXCEPT !.data = v, !.older = {}, !.sum = Entry(v)])

-----------------------------------------------------------------------------
\* Sessions and membership.

Usable    == {s \in Stores : rep[s].open /\ ~rep[s].suspect}
WriteSet  == isr \cup cl.target
Stamped   == \A s \in isr : st[s].stamp = isr
Writing   == {b \in Blocks : op[b].kind = "write"}
Unanswered(s) == {b \in Writing : s \notin op[b].done}
AllInSync == isr = Stores /\ Usable = Stores /\ Stamped /\ cl.todo = {}
Recent(s)  == {b \in Blocks : Copy(s, b).recent > 0}
Changed(s) == {b \in Blocks : Copy(s, b).changed}

\* The first Settle of a session settles nothing.
Opened(s) ==
  LET z == Each(st[s], LAMBDA x : IF x.recent > 0 THEN [x EXCEPT !.recent = 2] ELSE x)
  IN IF ~rep[s].opened
     THEN [(IF FOpen THEN Each(z, Synced) ELSE z) EXCEPT !.peers = IF FKeepPeers THEN z.atCrash ELSE @, !.survivor = FALSE]
     ELSE IF rep[s].reopened THEN [z EXCEPT !.peers = {}, !.survivor = z.unchecked] ELSE z

\* SetUnflushed. The store keeps the first list.
Told(s, z) == LET list == UNION {rep[t].unflushed \cup rep[t].missed : t \in z.stamp \ {s}} IN
              IF FUnflushed /\ z.survivor
              THEN [z EXCEPT !.unflushed = IF @ = {} THEN list ELSE @, !.undecided = @ \ list] ELSE z

Open(s) ==
  LET r        == rep[s]
      lost     == IF r.crashed THEN r.unflushed ELSE {}
      suspect  == s \in isr /\ (r.suspect \/ lost \cap r.current # {})
      doubtful == IF r.crashed /\ st[s].unchecked /\ FUnsettled THEN r.current ELSE {}
      trusted  == s \in isr /\ ~suspect
  IN /\ ~r.open
     /\ st' = [st EXCEPT ![s] = IF trusted THEN Told(s, Opened(s)) ELSE Opened(s)]
     /\ rep' = [rep EXCEPT ![s] = [r EXCEPT !.open = TRUE, !.opened = TRUE, !.crashed = FALSE, !.reopened = FALSE,
                                            !.unflushed = @ \ lost, !.current = IF r.crashed THEN {} ELSE @,
                                            !.suspect = suspect, !.barrier = Writing,
                                            !.maybeLost = @ \cup (lost \cap r.current \cap r.peerFor),
                                            !.missed = IF trusted THEN @ ELSE @ \cup (lost \cap r.current) \cup doubtful]]
     /\ cl' = IF trusted THEN [cl EXCEPT !.todo = @ \cup doubtful] ELSE cl
     /\ op' = [b \in Blocks |-> [op[b] EXCEPT !.again = @ \/ (trusted /\ b \in doubtful /\ op[b].kind = "plan")]]
     /\ UNCHANGED <<isr, host, used>>

Attach ==
  /\ ~cl.serves /\ isr \subseteq Usable /\ Stamped
  /\ cl' = [cl EXCEPT !.serves = TRUE, !.todo = UNION {Recent(s) : s \in isr}]
  /\ rep' = [s \in Stores |-> [rep[s] EXCEPT !.known = s \in isr]]
  /\ UNCHANGED <<st, isr, op, host, used>>

\* The client's reaction to the end of its sessions with the stores S. A vote reads its source only in the session
\* that inspected it.
Disconnect(S, crashed, reopened) ==
  LET dropped == cl.target \cap S # {}
      Without(o) == CASE o.kind = "resilver" /\ dropped -> Idle
                      [] o.kind = "plan" -> [o EXCEPT !.outdated = @ \/ o.done \cap S # {}, !.confirm = @ \ S,
                                                      !.source = @ \ S]
                      [] o.kind = "repair" -> [o EXCEPT !.to = @ \ S]
                      [] OTHER -> [o EXCEPT !.done = @ \ S, !.reports = {r \in @ : r.store \notin S}]
  IN /\ rep' = [s \in Stores |-> IF s \notin S THEN rep[s] ELSE
                 [rep[s] EXCEPT !.open = FALSE, !.crashed = @ \/ (crashed /\ rep[s].opened),
                                !.reopened = @ \/ (reopened /\ rep[s].opened),
                                !.current = @ \cup rep[s].previous \cup rep[s].settling,
                                !.missed = IF s \in cl.target THEN @ \cup Writing ELSE @,
                                !.previous = {}, !.settling = {}, !.settle = {}, !.barrier = {}, !.kept = {}]]
     /\ op' = [b \in Blocks |-> Without(op[b])]
     /\ cl' = IF dropped THEN [cl EXCEPT !.target = {}, !.complete = FALSE] ELSE cl

Remove(S) ==
  /\ S # {} /\ S \subseteq isr /\ (isr \ S) \cap Usable # {} /\ Spend("remove", MaxRemove)
  /\ isr' = isr \ S
  /\ rep' = [s \in Stores |-> IF s \notin S THEN rep[s] ELSE
              LET received == IF cl.serves THEN Blocks \ Unanswered(s) ELSE {} IN
              [rep[s] EXCEPT !.suspect = FALSE, !.missed = @ \cup Unanswered(s) \cup (IF FUndecided THEN cl.todo ELSE {}),
                             !.peerFor = received, !.maybeLost = rep[s].missed \cap received]]
  /\ cl' = [cl EXCEPT !.complete = FALSE]
  /\ UNCHANGED <<st, op, host>>

Stamp(s) ==
  /\ s \in isr /\ rep[s].open
  /\ st' = [st EXCEPT ![s].stamp = isr, ![s].removed = @ \cup (st[s].atCrash \ isr)]
  /\ UNCHANGED <<isr, cl, rep, op, host, used>>

-----------------------------------------------------------------------------
\* The host's requests.

\* The stores that still have to execute the write or the copy of a block.
Awaited(b) == IF op[b].kind = "write" THEN WriteSet \ op[b].done
              ELSE IF op[b].value = None THEN {} ELSE op[b].to \cap WriteSet
Missing(S, b) == [s \in Stores |-> IF s \in S THEN [rep[s] EXCEPT !.missed = @ \cup {b}] ELSE rep[s]]
NoPeers(r, S, X) == [s \in Stores |-> IF s \in S THEN [r[s] EXCEPT !.peerFor = @ \ X, !.maybeLost = @ \ X] ELSE r[s]]

StartWrite(b) ==
  /\ cl.serves /\ op[b].kind = "idle" /\ Spend("writes", MaxWrites)
  /\ op' = [op EXCEPT ![b].kind = "write", ![b].value = used.writes + 1]
  /\ host' = [host EXCEPT ![b].afterCrash = @ \cup {used.writes + 1}]
  /\ rep' = NoPeers(Missing(Stores \ WriteSet, b), Stores, IF FMissedWrite THEN {b} ELSE {})
  /\ UNCHANGED <<st, isr, cl>>

NeedsFua(b) == op[b].kind \in {"plan", "repair"} /\ FFua

Put(s, b, fua) ==
  /\ s \in Awaited(b) /\ s \in Usable /\ (NeedsFua(b) => fua)
  /\ st' = [st EXCEPT ![s].marked = TRUE, ![s].copy[b] = Written(@, op[b].value, fua),
                      ![s].undecided = IF FUnlisted THEN @ \ {b} ELSE @]
  /\ rep' = [rep EXCEPT ![s].unflushed = IF fua THEN @ \ {b} ELSE @ \cup {b}, ![s].current = @ \cup {b},
                        ![s].missed = @ \ {b}]
  /\ op' = [op EXCEPT ![b] = CASE @.kind = "write"    -> [@ EXCEPT !.done = @ \cup {s}]
                               [] @.kind = "resilver" -> Idle
                               [] OTHER               -> [@ EXCEPT !.to = @ \ {s}]]
  /\ UNCHANGED <<isr, cl, host, used>>

\* A block that every member has overwritten needs no vote, but gets one that was already waiting for the lock.
Overwritten(b) ==
  /\ b \in cl.todo /\ op[b].kind = "write" /\ Awaited(b) = {}
  /\ cl' = [cl EXCEPT !.todo = @ \ {b}]
  /\ UNCHANGED <<st, isr, rep, op, host, used>>

EndWrite(b) ==
  /\ op[b].kind = "write" /\ Awaited(b) = {} /\ Stamped
  /\ op' = [op EXCEPT ![b] = Idle]
  /\ rep' = [s \in Stores |-> [rep[s] EXCEPT !.barrier = @ \ {b}, !.kept = @ \ {b}]]
  /\ host' = [host EXCEPT ![b].now = {op[b].value}]
  /\ UNCHANGED <<st, isr, cl, used>>

Flush(s) ==
  /\ s \in Usable
  /\ st' = [st EXCEPT ![s] = Each(@, Flushed)]
  /\ rep' = [rep EXCEPT ![s].unflushed = {}]
  /\ UNCHANGED <<isr, cl, op, host, used>>

EndFlush(b) ==
  /\ cl.serves /\ op[b].kind # "write" /\ Stamped /\ \A s \in WriteSet : b \notin rep[s].unflushed /\ ~rep[s].suspect
  /\ host' = [host EXCEPT ![b].afterCrash = host[b].now]
  /\ UNCHANGED <<st, isr, cl, rep, op, used>>

Readers(b) == IF cl.serves /\ op[b].kind \in {"idle", "resilver"} /\ (b \notin cl.todo \/ ~FWait)
              THEN isr \cap Usable ELSE {}

\* The first read after a crash of the host decides which value the block has.
Read(s, b) ==
  LET v == Copy(s, b).data IN
  /\ s \in Readers(b) /\ Verify(s, b)
  /\ host' = IF IsProven(s, b) /\ v # Bad /\ host[b].now # {v}
             THEN [host EXCEPT ![b].now = {v}, ![b].afterCrash = {v}] ELSE host
  /\ UNCHANGED <<isr, cl, rep, op, used>>

\* Reads the source of a copy that is not part of a vote.
StartCopy(kind, s, b, to) ==
  /\ op[b].kind = "idle" /\ s \in isr \cap Usable /\ IsProven(s, b) /\ Verify(s, b)
  /\ op' = [op EXCEPT ![b].kind = kind, ![b].value = Copy(s, b).data, ![b].to = to]
  /\ UNCHANGED <<isr, cl, rep, host, used>>

EndRepair(b) ==
  /\ op[b].kind = "repair" /\ Awaited(b) = {}
  /\ op' = [op EXCEPT ![b] = Idle]
  /\ UNCHANGED <<st, isr, cl, rep, host, used>>

-----------------------------------------------------------------------------
\* The vote. `done` holds the stores that have answered, and R is a set of reports.

From(b, S)  == {r \in op[b].reports : r.store \in S}
In(R, state) == {r \in R : r.state = state}
Of(R)       == {r.store : r \in R}
Equal(R, r) == {q \in R : q.state # "corrupt" /\ q.digest = r.digest}

\* Q1 and Q2.
Supported(R) == IF ~FProven /\ In(R, "doubtful") # {} THEN In(R, "doubtful")
                ELSE IF In(R, "proven") # {} THEN In(R, "proven")
                ELSE {r \in In(R, "doubtful") : FAgree /\ Equal(R, r) # {r}}

Guessable(b)  == In(From(b, isr), "doubtful")
Listed(s, b)  == IF b \in st[s].undecided THEN st[s].earlier ELSE {}
OwnPeers(b)   == {t \in Stores : b \in rep[t].peerFor} \cup {t \in cl.target : b \in rep[t].kept}
CrashPeers(b) == UNION {st[s].peers \cup OwnPeers(b) \cup (IF FListed THEN Listed(s, b) ELSE {}) :
                          s \in Of(Guessable(b))} \ isr
EarlierPeers(b) == UNION {st[s].earlier : s \in Of(Guessable(b))} \ (isr \cup CrashPeers(b))
\* The members that doubt the block, and crashed under an earlier client.
Inherited(b)  == {s \in Of(Guessable(b)) : ~st[s].survivor}
MaybeStale(b) == {s \in Stores : FMaybeLost /\ b \in rep[s].maybeLost}
                   \cup UNION {st[s].atCrash : s \in {t \in Inherited(b) : b \in st[t].unflushed}}
                   \cup (IF FOnlyConfirm THEN EarlierPeers(b) ELSE {})
\* The out-of-sync stores that Q3 consults.
Consulted(b) == IF ~FPeers \/ In(From(b, isr), "proven") # {} THEN {}
                ELSE IF FOnlyPeers THEN CrashPeers(b) \cup (IF FEarlier THEN EarlierPeers(b) ELSE {})
                ELSE Stores \ isr
Sources(b)   == LET current == Supported(From(b, isr \cup (Consulted(b) \ MaybeStale(b))))
                IN IF current # {} THEN current ELSE {r \in Guessable(b) : Equal(From(b, Consulted(b)), r) # {}}

Inspect(s, b) ==
  LET x == Copy(s, b) IN
  /\ cl.serves /\ b \in cl.todo /\ op[b].kind \in {"idle", "inspect"} /\ s \in Usable /\ s \notin op[b].done
  /\ Inspected(s, b)
  /\ op' = [op EXCEPT ![b].kind = "inspect", ![b].done = @ \cup {s}, ![b].reports =
              @ \cup {[store |-> s, state |-> State(x), digest |-> IF FDigest THEN x.data ELSE Crc(x.data)]}]
  /\ UNCHANGED <<isr, cl, rep, host, used>>

\* The wait for a crash peer that is offline may expire at any time.
MayDecide(b) == /\ op[b].kind = "inspect" /\ isr \subseteq op[b].done /\ (Stamped \/ ~FStamped)
                /\ Consulted(b) \cap Usable \subseteq op[b].done
MustGuess(b) == Sources(b) = {} /\ Guessable(b) # {}

NotKept(r, b) == [s \in Stores |-> [r[s] EXCEPT !.kept = @ \ {b}]]

\* A store that is being resilvered may have the content from before the damage, so it gets a guess too.
Plan(b, r, guess) ==
  LET equal == Equal(From(b, isr) \cup {r}, r)
      to    == isr \ Of(equal)
  IN /\ op' = [op EXCEPT ![b].kind = "plan", ![b].reports = {}, ![b].source = IF to = {} THEN {} ELSE {r.store},
                         ![b].guess = guess, ![b].confirm = Of(In(equal, "doubtful")), ![b].to = to,
                         ![b].chosen = r.digest]
     /\ rep' = NotKept(Missing(IF to = {} /\ ~guess THEN {} ELSE Stores \ isr, b), b)

\* A block that is corrupt on every member is left to the healer.
Decide(b) ==
  /\ MayDecide(b)
  /\ IF MustGuess(b) THEN \E r \in Guessable(b) : Plan(b, r, TRUE)
     ELSE IF Sources(b) # {} THEN \E r \in Sources(b) : Plan(b, r, FALSE)
     ELSE op' = [op EXCEPT ![b].kind = "plan", ![b].reports = {}] /\ rep' = NotKept(rep, b)
  /\ UNCHANGED <<st, isr, cl, host, used>>

\* The store takes the checksum from the command, because the content may have become corrupt since its report.
Confirm(s, b) ==
  /\ s \in op[b].confirm
  /\ st' = [st EXCEPT ![s].copy[b] = Synced([Checked(@) EXCEPT !.sum = Entry(op[b].chosen)]), ![s].undecided = @ \ {b}]
  /\ op' = [op EXCEPT ![b].confirm = @ \ {s}]
  /\ host' = [host EXCEPT ![b].guessed = @ \/ (op[b].guess /\ FRecord)]
  /\ UNCHANGED <<isr, cl, rep, used>>

Fetch(s, b) ==
  /\ s \in op[b].source /\ s \in Usable /\ op[b].confirm = {} /\ Verify(s, b)
  /\ op' = IF IsProven(s, b) THEN [op EXCEPT ![b].source = {}, ![b].value = Copy(s, b).data]
           ELSE [op EXCEPT ![b].source = {}, ![b].outdated = TRUE]
  /\ UNCHANGED <<isr, cl, rep, host, used>>

\* An outdated vote is repeated once nothing is in flight. So is any vote whose block was scheduled twice.
EndVote(b) ==
  /\ op[b].kind = "plan" /\ op[b].confirm = {} /\ Awaited(b) = {} /\ (op[b].source = {} \/ op[b].outdated)
  /\ op' = [op EXCEPT ![b] = Idle]
  /\ cl' = cl \/ (~op[b].outdated /\ ~op[b].again /\ cl' = [cl EXCEPT !.todo = @ \ {b}])
  /\ rep' = NoPeers(rep, Stores, IF ~op[b].outdated THEN {b} ELSE {})
  /\ UNCHANGED <<st, isr, host, used>>

\* Q6: the stores that may join with their own copy.
Keepers(b) ==
  LET doubters == Of(In(From(b, Consulted(b) \ cl.target), "doubtful"))
      flushed  == (\A t \in Stores \ Usable : rep[t].unflushed = {}) /\ \A s \in isr : st[s].survivor \/ st[s].unflushed = {}
  IN IF "keep" \in Optional /\ flushed THEN doubters \ MaybeStale(b) ELSE {}

Defer(b) ==
  /\ MayDecide(b) /\ MustGuess(b) /\ ~(Consulted(b) \subseteq Usable)
  /\ op' = [op EXCEPT ![b] = Idle]
  /\ \E S \in {{}, Keepers(b)} :
       rep' = [s \in Stores |-> IF s \in S THEN [rep[s] EXCEPT !.kept = @ \cup {b}, !.missed = @ \cup {b}] ELSE rep[s]]
  /\ UNCHANGED <<st, isr, cl, host, used>>

-----------------------------------------------------------------------------
\* Settle, and the clearing of write-intent bits.

MaySettle(s) == /\ cl.serves /\ s \in isr /\ s \in Usable /\ rep[s].settle = {}
                /\ (cl.todo = {} \/ ~FReconciled) /\ (rep[s].barrier = {} \/ ~FDrain)
Sent(r, allInSync) == [r EXCEPT !.settle = {allInSync}, !.settling = r.previous, !.previous = r.current, !.current = {}]

SendSettle(s, allInSync) ==
  /\ MaySettle(s) /\ (allInSync => AllInSync)
  /\ rep' = [rep EXCEPT ![s] = Sent(@, allInSync)]
  /\ UNCHANGED <<st, isr, cl, op, host, used>>

AnswerSettle(s, r) ==
  /\ \E allInSync \in r.settle : st' = [st EXCEPT ![s] = Settled(@, allInSync)]
  /\ rep' = [rep EXCEPT ![s] = [r EXCEPT !.settle = {}, !.settling = {}, !.barrier = Writing]]
  /\ UNCHANGED <<isr, cl, op, host, used>>

\* ReplicatedShard has the steps of M2.
Clear(s) ==
  LET Cleared(x) == [(IF FClear THEN Synced(x) ELSE x) EXCEPT !.recent = 0, !.changed = FALSE] IN
  /\ st[s].marked /\ cl.serves /\ AllInSync
  /\ \A b \in Blocks : op[b].kind = "idle" /\ \A t \in Stores : Copy(t, b).older = {}
  /\ st' = [st EXCEPT ![s] = [AllChecked(Each(@, Cleared)) EXCEPT !.marked = FALSE]]
  /\ UNCHANGED <<isr, cl, rep, op, host, used>>

-----------------------------------------------------------------------------
\* Resilver.

StartResilver(t) ==
  LET asked == IF st[t].unchecked /\ ~FCompare THEN isr ELSE isr \cup {t}
      r     == NoPeers(rep, {t}, Blocks) IN
  /\ t \notin isr /\ cl.serves /\ cl.target = {} /\ isr \cup {t} \subseteq Usable /\ Stamped
  /\ cl.todo \subseteq Writing \cup rep[t].kept /\ Spend("resilver", MaxResilver)
  /\ cl' = [cl EXCEPT !.target = {t}]
  /\ rep' = IF rep[t].known THEN r
            ELSE [r EXCEPT ![t].known = TRUE, ![t].missed = @ \cup UNION {Changed(s) : s \in asked}]
  /\ UNCHANGED <<st, isr, op, host>>

\* S8.
FindEqual(t, b) ==
  /\ t \in cl.target /\ b \in rep[t].missed /\ op[b].kind = "idle" /\ IsProven(t, b)
  /\ \E s \in isr \cap Usable : IsProven(s, b) /\ Copy(s, b).data = Copy(t, b).data
  /\ rep' = [rep EXCEPT ![t].missed = @ \ {b}]
  /\ UNCHANGED <<st, isr, cl, op, host, used>>

\* S5: the target is flushed, inherits the bits, and stops being unchecked unless it has kept a copy.
Complete(t) ==
  LET y == [Each(st[t], Flushed) EXCEPT !.stamp = isr, !.removed = @ \cup (st[t].atCrash \ isr)]
      z == IF rep[t].kept # {} /\ FKeptDoubt THEN y ELSE AllChecked(y) IN
  /\ t \in cl.target /\ rep[t].missed \subseteq rep[t].kept
  /\ st' = [st EXCEPT ![t] = IF \E s \in isr : st[s].marked THEN [Each(z, Coarse) EXCEPT !.marked = TRUE] ELSE z]
  /\ cl' = [cl EXCEPT !.complete = TRUE]
  /\ rep' = [rep EXCEPT ![t].unflushed = {}]
  /\ UNCHANGED <<isr, op, host, used>>

Join(t) ==
  /\ t \in cl.target /\ cl.complete /\ rep[t].missed \subseteq rep[t].kept
  /\ isr' = isr \cup {t}
  /\ cl' = [cl EXCEPT !.target = {}, !.complete = FALSE]
  /\ rep' = [rep EXCEPT ![t].missed = {}, ![t].kept = {}]
  /\ UNCHANGED <<st, op, host, used>>

-----------------------------------------------------------------------------
\* Faults.

MayRemain(s, b) == Copy(s, b).older \cup {Copy(s, b).data} \cup (IF s \in Awaited(b) \cap Usable THEN {op[b].value} ELSE {})
Disks(s) == {left \in [Blocks -> UNION {MayRemain(s, b) : b \in Blocks}] : \A b \in Blocks : left[b] \in MayRemain(s, b)}

\* `left` has the disks of the stores that crash. A new client replaces the host's.
Crash(left, withHost) ==
  /\ (DOMAIN left # {} \/ withHost) /\ \A s \in DOMAIN left : left[s] \in Disks(s)
  /\ Spend("crash", MaxCrash) /\ isr' = isr
  /\ st' = [s \in Stores |-> IF s \in DOMAIN left THEN Replayed(st[s], left[s]) ELSE st[s]]
  /\ IF withHost
     THEN /\ cl' = NewClient /\ rep' = [s \in Stores |-> NewReplica] /\ op' = [b \in Blocks |-> Idle]
          /\ host' = [b \in Blocks |-> [host[b] EXCEPT !.now = host[b].afterCrash]]
     ELSE Disconnect(DOMAIN left, TRUE, TRUE) /\ host' = host

Break(s) == rep[s].open /\ Spend("break", MaxBreak) /\ Disconnect({s}, FALSE, FALSE) /\ UNCHANGED <<st, isr, host>>

Restart(s) ==
  LET z == Each(st[s], Synced) IN
  /\ Spend("break", MaxBreak) /\ UNCHANGED <<isr, host>>
  /\ IF z.unchecked /\ FStop
     THEN st' = [st EXCEPT ![s] = Replayed(z, [b \in Blocks |-> z.copy[b].data])] /\ Disconnect({s}, FALSE, TRUE)
     ELSE st' = [st EXCEPT ![s] = AllChecked(z)] /\ Disconnect({s}, FALSE, FALSE)

\* The medium changes, possibly beneath a newer version in the device's cache.
Corrupt(s, b, beneath) ==
  /\ Spend("corrupt", MaxCorrupt) /\ (beneath => Copy(s, b).older # {})
  /\ st' = [st EXCEPT ![s].copy[b] = IF beneath THEN [@ EXCEPT !.older = @ \cup {Bad}]
                                     ELSE [@ EXCEPT !.data = Bad, !.older = {}]]
  /\ UNCHANGED <<isr, cl, rep, op, host>>

-----------------------------------------------------------------------------
\* These steps change only what a crash leaves, so they are skipped after the last one.
BeforeCrash ==
  \/ \E S \in SUBSET Stores, withHost \in BOOLEAN :
       /\ (IF ~withHost THEN "stores" ELSE IF S = {} THEN "host" ELSE IF S = Stores THEN "all" ELSE "some") \in Crashes
       /\ \E left \in [S -> UNION {Disks(s) : s \in S}] : Crash(left, withHost)
  \/ \E s \in WriteSet : rep[s].unflushed # {} /\ Flush(s)
  \/ \E b \in Blocks : host[b].now # host[b].afterCrash /\ EndFlush(b)
  \/ \E s \in Stores, b \in Blocks : \/ Journal(s, b) \/ Corrupt(s, b, TRUE)
                                     \/ "checkpoint" \in Optional /\ Checkpoint(s, b)
                                     \/ "heal" \in Optional /\ Scrub(s, b)

OfCopy(s, b) ==
  \/ Put(s, b, NeedsFua(b)) \/ Confirm(s, b) \/ Fetch(s, b) \/ FindEqual(s, b) \/ Corrupt(s, b, FALSE)
  \/ host[b].now # {Copy(s, b).data} /\ IsProven(s, b) /\ Read(s, b)
  \/ s \in isr \cup (IF isr \subseteq op[b].done THEN Consulted(b) ELSE {}) /\ Inspect(s, b)
  \/ \E t \in cl.target : b \in rep[t].missed \ rep[t].kept /\ StartCopy("resilver", s, b, {t})
  \/ /\ "heal" \in Optional /\ ~IsProven(s, b)
     /\ \E t \in Stores : \/ (OneChecksum => IsTrusted(s, t, b)) /\ Heal(s, b, Copy(t, b).data)
                          \/ s \in Readers(b) /\ StartCopy("repair", t, b, {s})

OfStore(s) ==
  \/ Open(s) \/ StartResilver(s) \/ Join(s) \/ Break(s) \/ Restart(s)
  \/ st[s].stamp # isr /\ Stamp(s)
  \/ ~cl.complete /\ Complete(s)
  \/ "settle" \in Optional /\ MaySettle(s) /\ AnswerSettle(s, Sent(rep[s], AllInSync))
  \/ "delay" \in Optional /\ (SendSettle(s, AllInSync) \/ AnswerSettle(s, rep[s]))
  \/ "clear" \in Optional /\ Clear(s)

Next ==
  \/ Attach \/ \E S \in SUBSET (isr \ Usable) : Remove(S)
  \/ \E b \in Blocks : StartWrite(b) \/ Overwritten(b) \/ EndWrite(b) \/ EndRepair(b)
  \/ \E b \in Blocks : Decide(b) \/ Defer(b) \/ EndVote(b)
  \/ \E s \in Stores : OfStore(s) \/ \E b \in Blocks : OfCopy(s, b)
  \/ used.crash < MaxCrash /\ BeforeCrash

Spec == Init /\ [][Next]_vars

\* After the last fault, TLC need not distinguish states by what a crash would leave.
View ==
  IF used.crash < MaxCrash \/ used.break < MaxBreak THEN vars ELSE
  <<[s \in Stores |-> <<Each(st[s], LAMBDA x : [x EXCEPT !.older = {}, !.journaled = Durable(x).found, !.stored = 0]),
                        IF rep[s].crashed THEN rep[s]
                        ELSE [rep[s] EXCEPT !.unflushed = {}, !.current = {}, !.previous = {}, !.settling = {}]>>],
    isr, cl, op, [b \in Blocks |-> [host[b] EXCEPT !.afterCrash = {}]], used>>

-----------------------------------------------------------------------------
\* A read returns corrupt data only after a recorded guess.
WrongIsGuessed == \A b \in Blocks : \A s \in Readers(b) : Copy(s, b).data = Bad /\ IsProven(s, b) => host[b].guessed

\* A value that was flushed or read does not revert, not even after a guess.
NoRevert == \A b \in Blocks : \A s \in Readers(b) : IsProven(s, b) => Copy(s, b).data \in host[b].now \cup {Bad}

\* A read fails only on a copy that the disk has corrupted.
NoFalseError == \A b \in Blocks : \A s \in Readers(b) : IsProven(s, b) \/ Copy(s, b).data = Bad

\* Corrupt data never overwrites a member's proven copy. But a crash of the host may undo a write that was not flushed,
\* even if the content before it was a guess.
MayUndoToGuess(b) == host[b].guessed /\ Cardinality(host[b].now) > 1
ProvenKept == \A b \in Blocks : op[b].value = Bad /\ ~MayUndoToGuess(b) =>
                \A s \in Awaited(b) \cap isr : IsProven(s, b) => Copy(s, b).data = Bad

\* The client does not guess if two members have settled the block, or if two hold the same intact content. Crash
\* peers count as members, unless they may have lost the block or the wait for one has expired.
NoNeedlessGuess ==
  \A b \in Blocks : MayDecide(b) /\ MustGuess(b) =>
    LET peers  == CrashPeers(b) \cup UNION {st[s].atCrash : s \in Inherited(b)}
        voters == isr \cup (IF Consulted(b) \subseteq Usable THEN peers \ MaybeStale(b) ELSE {})
    IN \A s \in voters : \A t \in voters \ {s} :
         /\ ~(Copy(s, b).settled /\ Copy(t, b).settled)
         /\ used.corrupt = 0 => Copy(s, b).data # Copy(t, b).data

\* Nor does it guess content that a crash peer of an earlier crash confirms.
EarlierConfirms ==
  \A b \in Blocks : MayDecide(b) /\ MustGuess(b) /\ used.corrupt = 0 /\ Consulted(b) \subseteq Usable =>
    \A s \in Of(Guessable(b)), t \in EarlierPeers(b) : Copy(s, b).data # Copy(t, b).data

\* I8: nor does it guess a listed block beside an earlier peer with a proven copy, or beside two that agree.
ListedOverrules ==
  \A b \in Blocks : MayDecide(b) /\ MustGuess(b) =>
    \A s \in Of(Guessable(b)) : Supported(From(b, Listed(s, b) \ (MaybeStale(b) \ EarlierPeers(b)))) = {}

\* A member counts as corrupt only what its disk has corrupted.
NoFalseCorrupt == \A s \in isr, b \in Blocks : State(Copy(s, b)) = "corrupt" => Copy(s, b).data = Bad

\* I4.
FoundIsCorrupt == \A s \in Stores, b \in Blocks : Durable(Copy(s, b)).found = Copy(s, b).data => State(Copy(s, b)) # "doubtful"

\* The healer restores the version that the checksum names, so that version must be legal.
HealOK == \A s \in isr, b \in Blocks : LET x == Copy(s, b) IN
            x.data = Bad /\ State(x) = "corrupt" => \E v \in host[b].afterCrash : Crc(v) = x.sum.crc

\* I5: the stores in a member's stamp hold legal values.
PeersOK == \A s \in isr, b \in Blocks : \A t \in st[s].stamp : Copy(t, b).data \in host[b].afterCrash \cup {Bad}

\* P1.
Agree(S, b) == Cardinality({Copy(s, b).data : s \in S} \ {Bad}) <= 1
RecentOK  == \A b \in Blocks : Agree({s \in isr : Copy(s, b).recent = 0}, b)
ChangedOK == \A b \in Blocks : Agree({s \in Stores : ~Copy(s, b).changed}, b)

\* These are meant to be violated.
NeverWrong    == \A b \in Blocks : \A s \in Readers(b) : ~(IsProven(s, b) /\ Copy(s, b).data = Bad)
NeverFromPeer == \A b \in Blocks : op[b].outdated \/ op[b].source \subseteq isr
=============================================================================
