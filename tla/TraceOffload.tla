---------------------------- MODULE TraceOffload ----------------------------
(****************************************************************************)
(* Runs of the real store core with an S3 slice are behaviours of           *)
(* OffloadedSlice: two blocks of one extent, all generations.               *)
(*                                                                          *)
(* server/store/src/core/test/offload_trace.rs records the runs, and stands in for *)
(* the host, metad and the gateway. Backups, pins and the cache are not     *)
(* part of the store, so the trace omits them.                              *)
(*                                                                          *)
(*   action of the model    event      the store's part                     *)
(*   Write                  write      Command::Write or Zero, if in sync   *)
(*   Snapshot               snapshot   Begin- and CompleteGeneration        *)
(*   Delete                 delete     none                                 *)
(*   Drop, ~MayDrop         drop, kept the answer to DropGeneration         *)
(*   Offloaded, ~MayOffload offload,   the answer to Offload, or the state  *)
(*                          refused    after a power cut during it          *)
(*   Resilver               resilver   the commands that copy a generation  *)
(*   Crash, LoseGateway     crash, lose  a power cut; Remove and Create     *)
(*   (no step)              seen       the generations, the allocated       *)
(*                                     extents, and the answer to a Read of *)
(*                                     each block in each generation        *)
(*   Merge, Free: silent, and finished before each `seen`                   *)
(****************************************************************************)
EXTENDS OffloadedSlice, Sequences, TraceData

VARIABLES tr, at   \* which trace, and its next event
tvars == <<vol, sl, mg, bk, gw, used, tr, at>>

Ev == Traces[tr][at]
Nothing == UNCHANGED vars

Allocated == Cardinality({j \in Gens : \E b \in Blocks : sl.cell[j][b] > Zero})
Answers   == IF sl.off = 0 THEN {} ELSE {<<j, b>> \o Lookup(j, b) : j \in sl.snaps \cup {sl.head}, b \in Blocks}
Settled   == ~ENABLED (Merge \/ Free)

Step ==
  CASE Ev.a = "write"    -> Write(Ev.b, Ev.v)
    [] Ev.a = "snapshot" -> Snapshot
    [] Ev.a = "delete"   -> Delete(Ev.g)
    [] Ev.a = "drop"     -> Drop(Ev.g)
    [] Ev.a = "kept"     -> ~MayDrop(Ev.g) /\ Nothing
    [] Ev.a = "offload"  -> MayOffload(Ev.g) /\ sl' = Offloaded(Ev.g, Ev.m) /\ UNCHANGED <<vol, mg, bk, gw, used>>
    [] Ev.a = "refused"  -> ~MayOffload(Ev.g) /\ Nothing
    [] Ev.a = "resilver" -> Resilver
    [] Ev.a = "crash"    -> Crash
    [] Ev.a = "lose"     -> LoseGateway
    [] Ev.a = "seen"     -> /\ sl.head = Ev.g /\ sl.snaps = Ev.m /\ sl.off = Ev.o
                            /\ Answers = Ev.r /\ Allocated = Ev.x /\ Settled /\ Nothing

TInit == Init /\ tr \in 1..Len(Traces) /\ at = 1
TNext == /\ at <= Len(Traces[tr]) /\ tr' = tr
         /\ \/ at' = at + 1 /\ Step
            \/ at' = at /\ Ev.a = "seen" /\ (Merge \/ Free)
TSpec == TInit /\ [][TNext]_tvars

\* Always true; reports to the runner how far each trace was matched.
ASSUME \A i \in 1..Len(Traces) : TLCSet(i, 0)
Progress == IF at > TLCGet(tr) THEN TLCSet(tr, at) /\ PrintT(<<"followed", tr, at - 1, Len(Traces[tr])>>) ELSE TRUE
\* A trace that was matched to its end needs no second explanation.
Wanted == TLCGet(tr) <= Len(Traces[tr])
=============================================================================
