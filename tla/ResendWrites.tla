---------------------------- MODULE ResendWrites ----------------------------
(***************************************************************************)
(* A client retains its unflushed writes, and sends them again to members  *)
(* that have lost their caches (rules L2 to L6).                           *)
(*                                                                         *)
(*   model           code                                                  *)
(*   log, Finish     RetainedWrites::retain                                *)
(*   EndFlush        RetainedWrites::release                               *)
(*   Open            Replicator::on_store_restarted                        *)
(*   Resends         RetainedWrites::resends                               *)
(*   Resend, Ready   Replicator::advance_resend                            *)
(*   Refuse          Replicator::on_resend_fault                           *)
(*   TakeOver        Replicator::save_takeover_state, inherit_unflushed    *)
(*                                                                         *)
(* Abstractions: the membership is fixed, so the device fails as soon as   *)
(* one member is suspect. One write is outstanding at a time, as under a   *)
(* range lock. Values ascend, and 0 is an absent block. Generation 1       *)
(* becomes a snapshot, and 2 is then the head. A crash keeps the durable   *)
(* or the newest value of each block.                                      *)
(***************************************************************************)
EXTENDS Naturals, Sequences, FiniteSets, TLC

CONSTANTS Stores, Blocks, MaxWrites, MaxCrash,
          Optional,     \* a subset of {"snapshot", "full", "fence", "takeover", "settle"}
          FResend,      \* a restarted member is sent the retained writes
          FFirst,       \* it serves nothing before that has ended
          FSupersede,   \* a write that is durable at once supersedes retained data
          FGeneration,  \* a write supersedes only those of its own generation
          FRelease,     \* a flush releases only the writes that had completed when it began
          FAgain,       \* a resent write is unflushed, so a second crash repeats it
          FRetry,       \* a resend that a full store refuses is tried again
          FEpoch,       \* a store takes resends only under its newest epoch
          FMemory       \* a takeover trusts no member that lacks its resend

VARIABLES disk, cache,  \* the durable and the newest value of each cell on each store
          crashed,      \* the stores that have restarted since the client last opened them
          fenced,       \* the stores that a newer client has opened and written
          full,
          session,      \* "closed", "resending" or "open"
          unflushed,    \* the blocks that each store may lose
          lost,         \* the blocks that it must be sent again
          queue,        \* the resends that remain on this session
          log, write, flush,
          snapshot,     \* "none", "draining", "flushing" or "complete"
          inherited,    \* the stores whose unflushed writes include those of an earlier client
          failed,
          acked,        \* history: the last completed value of each cell
          promised,     \* history: the oldest value of each block that a crash may leave
          used

store  == <<disk, cache, crashed, fenced, full>>
member == <<session, unflushed, lost, queue>>
vars   == <<store, member, log, write, flush, snapshot, inherited, failed, acked, promised, used>>

Cells   == {1, 2} \X Blocks
Absent  == [c \in Cells |-> 0]
Foreign == [c \in Cells |-> MaxWrites + 1]
NoWrite == [value |-> 0, blocks |-> {}, gen |-> 0, fua |-> FALSE, done |-> {}]
NoFlush == [on |-> FALSE, needs |-> {}, upto |-> 0, covers |-> [b \in Blocks |-> 0]]

View(image, b) == IF image[<<2, b>>] # 0 THEN image[<<2, b>>] ELSE image[<<1, b>>]
Put(image, cells, v) == [c \in Cells |-> IF c \in cells THEN v ELSE image[c]]
Admits(s) == ~failed /\ s \notin crashed /\ s \notin fenced
Serves(s) == Admits(s) /\ (session[s] = "open" \/ (~FFirst /\ session[s] = "resending"))
NeedsSpace(s, cells) == s \in full /\ \E c \in cells : cache[s][c] = 0

Init == /\ disk = [s \in Stores |-> Absent] /\ cache = disk
        /\ crashed = {} /\ fenced = {} /\ full = {}
        /\ session = [s \in Stores |-> "open"]
        /\ unflushed = [s \in Stores |-> {}] /\ lost = unflushed /\ queue = unflushed
        /\ log = <<>> /\ write = NoWrite /\ flush = NoFlush
        /\ snapshot = "none" /\ inherited = {} /\ failed = FALSE
        /\ acked = Absent /\ promised = [b \in Blocks |-> 0]
        /\ used = [writes |-> 0, crashes |-> 0, takeovers |-> 0]

-----------------------------------------------------------------------------
(* Writes, flushes and the snapshot *)

Issue(blocks, fua) ==
  /\ ~failed /\ write = NoWrite /\ used.writes < MaxWrites
  /\ used' = [used EXCEPT !.writes = @ + 1]
  /\ write' = [value |-> used'.writes, blocks |-> blocks, gen |-> IF snapshot = "none" THEN 1 ELSE 2,
               fua |-> fua, done |-> {}]
  /\ UNCHANGED <<store, member, log, flush, snapshot, inherited, failed, acked, promised>>

Written == {write.gen} \X write.blocks

\* A durable write does not cover the older version that a pending snapshot keeps.
Land(s) ==
  /\ write # NoWrite /\ s \notin write.done /\ Serves(s) /\ ~NeedsSpace(s, Written)
  /\ cache' = [cache EXCEPT ![s] = Put(@, Written, write.value)]
  /\ disk' = IF write.fua THEN [disk EXCEPT ![s] = Put(@, Written, write.value)] ELSE disk
  /\ write' = [write EXCEPT !.done = @ \cup {s}]
  /\ unflushed' = [unflushed EXCEPT ![s] = IF ~write.fua THEN @ \cup write.blocks
                                           ELSE IF snapshot \in {"none", "complete"} THEN @ \ write.blocks ELSE @]
  /\ UNCHANGED <<crashed, fenced, full, session, lost, queue, log, flush, snapshot, inherited, failed, acked, promised, used>>

Finish ==
  /\ ~failed /\ write # NoWrite /\ write.done = Stores /\ write' = NoWrite
  /\ log' = IF write.fua /\ ~FSupersede THEN log ELSE Append(log, write)
  /\ acked' = Put(acked, Written, write.value)
  /\ promised' = [b \in Blocks |-> IF write.fua /\ b \in write.blocks THEN write.value ELSE promised[b]]
  /\ UNCHANGED <<store, member, flush, snapshot, inherited, failed, used>>

\* The host's flush, one in the background, or that of the snapshot, which waits for the writes to its generation.
BeginFlush ==
  /\ ~failed /\ ~flush.on
  /\ flush' = [on |-> TRUE, needs |-> {s \in Stores : unflushed[s] # {}}, upto |-> Len(log),
               covers |-> [b \in Blocks |-> View(acked, b)]]
  /\ snapshot' = IF snapshot = "draining" /\ write.gen # 1 THEN "flushing" ELSE snapshot
  /\ UNCHANGED <<store, member, log, write, inherited, failed, acked, promised, used>>

Flush(s) ==
  /\ s \in flush.needs /\ Serves(s)
  /\ disk' = [disk EXCEPT ![s] = cache[s]] /\ unflushed' = [unflushed EXCEPT ![s] = {}]
  /\ flush' = [flush EXCEPT !.needs = @ \ {s}] /\ inherited' = inherited \ {s}
  /\ UNCHANGED <<cache, crashed, fenced, full, session, lost, queue, log, write, snapshot, failed, acked, promised, used>>

EndFlush ==
  /\ ~failed /\ flush.on /\ flush.needs = {} /\ flush' = NoFlush
  /\ log' = IF FRelease THEN SubSeq(log, flush.upto + 1, Len(log)) ELSE <<>>
  /\ queue' = [s \in Stores |-> {r \in queue[s] : \E i \in DOMAIN log' : log'[i].value = r[2]}]
  /\ promised' = [b \in Blocks |-> IF flush.covers[b] > promised[b] THEN flush.covers[b] ELSE promised[b]]
  /\ snapshot' = IF snapshot = "flushing" THEN "complete" ELSE snapshot
  /\ UNCHANGED <<store, session, unflushed, lost, write, inherited, failed, acked, used>>

\* The client does not resend what a Settle has made durable.
Settle(s) ==
  /\ "settle" \in Optional /\ Serves(s) /\ s \notin inherited
  /\ disk' = [disk EXCEPT ![s] = cache[s]] /\ unflushed' = [unflushed EXCEPT ![s] = {}]
  /\ UNCHANGED <<cache, crashed, fenced, full, session, lost, queue, log, write, flush, snapshot, inherited, failed, acked, promised, used>>

BeginSnapshot ==
  /\ "snapshot" \in Optional /\ snapshot = "none" /\ snapshot' = "draining"
  /\ UNCHANGED <<store, member, log, write, flush, inherited, failed, acked, promised, used>>

-----------------------------------------------------------------------------
(* Crashes and the resend *)

Crash(s) ==
  /\ used.crashes < MaxCrash /\ used' = [used EXCEPT !.crashes = @ + 1]
  /\ \E kept \in SUBSET {c \in Cells : cache[s][c] # disk[s][c]} :
       disk' = [disk EXCEPT ![s] = [c \in Cells |-> IF c \in kept THEN cache[s][c] ELSE @[c]]]
  /\ cache' = [cache EXCEPT ![s] = disk'[s]] /\ crashed' = crashed \cup {s}
  \* Other volumes may take the space of the lost writes.
  /\ \E now \in IF "full" \in Optional THEN {full, full \cup {s}} ELSE {full} : full' = now
  /\ UNCHANGED <<fenced, member, log, write, flush, snapshot, inherited, failed, acked, promised>>

FreeSpace(s) ==
  /\ s \in full /\ full' = full \ {s}
  /\ UNCHANGED <<disk, cache, crashed, fenced, member, log, write, flush, snapshot, inherited, failed, acked, promised, used>>

\* The cells and values to send for these blocks.
Resends(blocks) ==
  LET Supersedes(j, i, b) == j > i /\ b \in log[j].blocks /\ (FGeneration => log[j].gen = log[i].gen)
      Newest(i) == {b \in log[i].blocks \cap blocks : ~\E j \in DOMAIN log : Supersedes(j, i, b)}
  IN UNION {{<<<<log[i].gen, b>>, log[i].value>> : b \in Newest(i)} : i \in {k \in DOMAIN log : ~log[k].fua}}

Open(s) ==
  /\ ~failed /\ (s \in crashed \/ session[s] = "closed") /\ (FEpoch => s \notin fenced)
  /\ crashed' = crashed \ {s}
  /\ lost' = [lost EXCEPT ![s] = IF s \in crashed THEN @ \cup unflushed[s] ELSE @]
  /\ failed' = (s \in inherited /\ lost'[s] # {})
  /\ unflushed' = IF FAgain \/ s \notin crashed THEN unflushed ELSE [unflushed EXCEPT ![s] = {}]
  /\ queue' = [queue EXCEPT ![s] = IF FResend THEN Resends(lost'[s]) ELSE {}]
  /\ session' = [session EXCEPT ![s] = "resending"]
  /\ write' = [write EXCEPT !.done = @ \ {s}]
  /\ UNCHANGED <<disk, cache, fenced, full, log, flush, snapshot, inherited, acked, promised, used>>

MayResend(s) == ~failed /\ s \notin crashed /\ session[s] = "resending" /\ (FEpoch => s \notin fenced)

Resend(s, r) ==
  /\ MayResend(s) /\ ~NeedsSpace(s, {r[1]})
  /\ cache' = [cache EXCEPT ![s][r[1]] = r[2]] /\ queue' = [queue EXCEPT ![s] = @ \ {r}]
  /\ UNCHANGED <<disk, crashed, fenced, full, session, unflushed, lost, log, write, flush, snapshot, inherited, failed, acked, promised, used>>

Refuse(s, r) ==
  /\ MayResend(s) /\ NeedsSpace(s, {r[1]})
  /\ session' = IF FRetry THEN [session EXCEPT ![s] = "closed"] ELSE session
  /\ queue' = [queue EXCEPT ![s] = IF FRetry THEN {} ELSE @ \ {r}]
  /\ UNCHANGED <<store, unflushed, lost, log, write, flush, snapshot, inherited, failed, acked, promised, used>>

Ready(s) ==
  /\ MayResend(s) /\ queue[s] = {}
  /\ session' = [session EXCEPT ![s] = "open"] /\ lost' = [lost EXCEPT ![s] = {}]
  /\ UNCHANGED <<store, unflushed, queue, log, write, flush, snapshot, inherited, failed, acked, promised, used>>

\* A newer client opens a store, and overwrites everything.
Fence(s) ==
  /\ "fence" \in Optional /\ s \notin fenced /\ fenced' = fenced \cup {s}
  /\ disk' = [disk EXCEPT ![s] = Foreign] /\ cache' = [cache EXCEPT ![s] = Foreign]
  /\ UNCHANGED <<crashed, full, member, log, write, flush, snapshot, inherited, failed, acked, promised, used>>

\* clientd restarts under a running application, which repeats its outstanding write.
TakeOver ==
  /\ "takeover" \in Optional /\ ~failed /\ used.takeovers = 0 /\ used' = [used EXCEPT !.takeovers = 1]
  /\ failed' = (crashed # {} \/ (FMemory /\ \E s \in Stores : session[s] # "open"))
  /\ log' = <<>> /\ flush' = NoFlush /\ write' = [write EXCEPT !.done = {}] /\ inherited' = Stores
  /\ session' = [s \in Stores |-> "open"] /\ unflushed' = [s \in Stores |-> Blocks]
  /\ lost' = [s \in Stores |-> {}] /\ queue' = lost'
  /\ snapshot' = IF snapshot = "flushing" THEN "draining" ELSE snapshot
  /\ UNCHANGED <<store, acked, promised>>

Next == \/ \E blocks \in SUBSET Blocks \ {{}}, fua \in BOOLEAN : Issue(blocks, fua)
        \/ Finish \/ BeginFlush \/ EndFlush \/ BeginSnapshot \/ TakeOver
        \/ \E s \in Stores : \/ Land(s) \/ Flush(s) \/ Settle(s) \/ Crash(s) \/ FreeSpace(s)
                             \/ Open(s) \/ Ready(s) \/ Fence(s)
                             \/ \E r \in queue[s] : Resend(s, r) \/ Refuse(s, r)

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------

\* A member that serves reads has the last completed write.
ReadOK == \A s \in Stores, b \in Blocks \ write.blocks : Serves(s) => View(cache[s], b) = View(acked, b)

\* No crash goes back behind a flush or a durable write, not even in the middle of a resend.
DurOK == \A s \in Stores, b \in Blocks : View(disk[s], b) >= promised[b] /\ View(cache[s], b) >= promised[b]

SnapshotOK == snapshot = "complete" =>
                \A s \in Stores \ fenced, b \in Blocks : disk[s][<<1, b>>] = acked[<<1, b>>]

FenceOK == \A s \in fenced : cache[s] = Foreign

\* The device fails only if the client has lost its memory too.
ContinueOK == failed => used.takeovers > 0

NeverResent == \A s \in Stores : queue[s] = {}

Symm == Permutations(Stores) \cup Permutations(Blocks)
=============================================================================
