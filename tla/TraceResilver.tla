---------------------------- MODULE TraceResilver ----------------------------
(*****************************************************************************)
(* Runs of the real volume core with faults are behaviours of                *)
(* ResilverRecovery: one block, two or three stores, clients one after the   *)
(* other.  The core runs in its own test world, or in a whole simulated      *)
(* cluster (tests/ubs-sim): then it is one block of one shard among many.  *)
(*                                                                           *)
(* TraceData.tla, which is generated, holds Traces: sequences of records.    *)
(* The table gives the action that explains each record. The actions in      *)
(* its last line are silent, because the client cannot observe them or       *)
(* they need no command. TLC finds a point at which they fit.                *)
(*                                                                           *)
(*   action of the model   event      logged where                           *)
(*                                    (volume: test/world/resilver_trace.rs, *)
(*                                    tests/ubs-sim/src/sim/recorder.rs)   *)
(*   StartWrite            write,     the first command of a host's write    *)
(*                         zero       or discard                             *)
(*   Land                  land       an answer to Purpose::HostWrite        *)
(*   FlushStore, FlushT    flush      an answer to Purpose::Flush, and       *)
(*                                    whether all that was answered before   *)
(*                                    had been when it left; a durable write *)
(*   AckWrite, AckFlush    ack,       Effect::Complete                       *)
(*                         flushed                                           *)
(*   (no step)             read       Effect::Complete, with the value       *)
(*   Reopen                open       TraceEvent::Open, and whether the      *)
(*                                    store is suspect now                   *)
(*   ConnBreak             break      TraceEvent::ConnBreak                  *)
(*   Propose               propose    TraceEvent::Propose                    *)
(*   Exclude, Join         exclude,   TraceEvent::Learn; if the client dies  *)
(*                         join       first, what metad had recorded         *)
(*   Attach                attach     TraceEvent::Establish without regions, *)
(*                                    or the first Reconciled                *)
(*                         early      a write precedes that event            *)
(*   (no step)             left       the store was removed between          *)
(*                                    TraceEvent::Establish and that event   *)
(*   ClientGone            gone       the client was killed or failed        *)
(*   StoreCrash            crash      the power cut, with what it left; in a *)
(*                                    cluster when the store is open again   *)
(*   DiskLoss              loss       a blank disk in place of the store's   *)
(*   StartRs               resilver   TraceEvent::StartRs                    *)
(*   AskMarks, AskPresence marks,     answers to ResilverStep::Marks,        *)
(*                         presence   ResilverStep::Presence                 *)
(*   Plan, PlanBlank       planned    TraceEvent::Planned                    *)
(*   CopyRead, CopyLand    source,    answers to Purpose::CopyRead,          *)
(*                         copied     CopyWrite                              *)
(*   Complete              complete   an answer to ResilverStep::Complete    *)
(*   ConnBreak             drop       TraceEvent::DropRs                     *)
(*   Stable                stable     TraceEvent::Stable; marks may stay     *)
(*   (more of AskMarks,    marks,     what is known of blocks that are not   *)
(*   Reopen)               open       traced:   the region may be marked, a  *)
(*                                    store suspect, because of them         *)
(*   LandLate, CopyLate, JoinLate, HalfAttach, AskPresenceOf, Inherit,       *)
(*   Digest, SkipEqual, Doubt: silent                                        *)
(*****************************************************************************)
EXTENDS ResilverRecovery, Sequences, TraceData

VARIABLES
  k, l,       \* which trace, and its next event
  owed        \* a completed write that is not acknowledged yet, because the members are not stamped yet
tvars == <<d, se, cl, w, cp, rs, g, k, l, owed>>

Ev == Traces[k][l]
B  == CHOOSE b \in Blocks : TRUE
Reads(x) == IF x = -1 THEN 0 ELSE x

\* The target's last flush was sent before a write to it was answered, so the client counts that write as unflushed.
\* The store executed the flush either after the write (FlushTPart) or before it (FlushTAhead).
FlushTPart == /\ cl.up /\ rs.ph = "copying" /\ Copied /\ rs.t \in Usable
              /\ rs' = [rs EXCEPT !.ph = "inheriting"]
              /\ d' = [d EXCEPT ![rs.t].pd[B] = {d[rs.t].v[B]}]
              /\ UNCHANGED <<se, cl, w, cp, g>>

FlushTAhead ==
  LET T == Traces[k] IN
  /\ Ev.a = "land" /\ Ev.s = rs.t
  /\ \E i \in l..Len(T) : /\ T[i].a = "flush" /\ T[i].s = rs.t /\ ~T[i].c
                          /\ \A j \in l..i : T[j].a \notin {"complete", "drop", "gone"}
  /\ FlushT

\* A flush of the host does not wait for a copy that reached the target after the flush was sent.
AckFlushDuringCopy ==
  LET T == Traces[k] IN
  /\ cl.up /\ rs.ph = "copying" /\ WS \cap cl.sus = {} /\ \A s \in cl.isr : cl.unf[s] = {}
  /\ \E i \in 1..l : T[i].a = "copied" /\ \A j \in i..l : T[j].a # "land"
  /\ g' = [g EXCEPT !.leg[B] = {n \in @ : n >= cl.cur[B]}]
  /\ UNCHANGED <<d, se, cl, w, cp, rs>>

\* Another block of the region was written.
AskMarksOfOthers(s) ==
  /\ Others /\ cl.up /\ rs.ph = "marks" /\ s \in rs.wait \cap se
  /\ d' = [d EXCEPT ![s].mark = Regions]
  /\ rs' = IF s = rs.t THEN [rs EXCEPT !.wait = @ \ {s}, !.own = Regions]
           ELSE [rs EXCEPT !.wait = @ \ {s}, !.inh = Regions]
  /\ UNCHANGED <<se, cl, w, cp, g>>

\* The store lost only writes to other blocks.
ReopenOfOthers(s) ==
  /\ Others /\ cl.up /\ s \in Counts \ se /\ cl.inc[s] \notin {0, d[s].inc} /\ cl.unf[s] = {}
  /\ se' = se \cup {s}
  /\ cl' = [cl EXCEPT !.inc[s] = d[s].inc, !.sus = @ \cup {s}]
  /\ UNCHANGED <<d, w, cp, rs, g>>

\* The block was unflushed but settled, so the store has kept it and the client does not copy it (rule P3).
\* The store is suspect only if it has lost other blocks.
ReopenSettled(s) ==
  /\ cl.up /\ s \in Seated \ se /\ cl.inc[s] \notin {0, d[s].inc} /\ cl.unf[s] # {}
  /\ d[s].blank \/ Reads(Cont(d[s].v[B])) = Reads(Cont(cl.cur[B]))
  /\ se' = se \cup {s}
  /\ cl' = [cl EXCEPT !.inc[s] = d[s].inc, !.unf[s] = {}, !.wit = IF s \in cl.bits THEN @ \ {s} ELSE @,
                      !.sus = IF s \in Counts /\ (d[s].blank \/ Ev.sus) THEN @ \cup {s} ELSE @]
  /\ UNCHANGED <<d, w, cp, rs, g>>

Nothing == UNCHANGED vars

\* A member has restarted without the client's knowledge. When the client learns of it, it aborts
\* this resilver.
StartRsUnheard(s) == s \in se \ cl.isr /\ ~(cl.isr \subseteq se) /\ Nothing

\* Plan may be silent, but the code neither copies nor completes before it has reported the plan.
PlanReported == \E i \in 1..l : Traces[k][i].a = "planned" /\ \A j \in i..l : Traces[k][j].a # "resilver"

\* The client has read the target's marks ahead of this resilver: at the attach, if the store left during the
\* reconciliation, or in order to copy snapshots to it.
MarksReadBefore ==
  LET T == Traces[k] IN
  \E i \in 1..(l - 1) : /\ T[i].a \in {"left", "marks"} /\ T[i].s = rs.t
                        /\ \A j \in i..(l - 1) : T[j].a # "gone" /\ ~(T[j].a = "planned" /\ T[j].s = rs.t)

\* A member keeps its session and answers writes until metad has recorded its removal, for example if it is slow. The
\* model reaches the same state through ConnBreak, Propose, Reopen and Land.
ProposeConnected(out) ==
  /\ Others /\ cl.up /\ Joining = {} /\ out \notin cl.out
  /\ out \cap Usable # {} /\ (cl.isr \ out) \cap Usable # {}
  /\ cl' = [cl EXCEPT !.out = @ \cup {out}]
  /\ UNCHANGED <<d, se, w, cp, rs, g>>

Told(x) == owed' = x

Step ==
  CASE Ev.a \in {"write", "zero"}
                         -> owed = 0 /\ StartWrite(B, Ev.a = "zero") /\ w'[B].n = Ev.v /\ Told(0)
    [] Ev.a = "ack"      -> IF owed = Ev.v THEN Nothing /\ Told(0)
                            ELSE owed = 0 /\ AckWrite(B) /\ w[B].n = Ev.v /\ Told(0)
    [] Ev.a = "flushed"  -> /\ Told(owed)    \* before reconciliation, the flush covers nothing
                            /\ \/ (~cl.up /\ Nothing) \/ AckFlush \/ AckFlushDuringCopy
                               \/ (g.leg[B] = {n \in g.leg[B] : n >= cl.cur[B]} /\ Nothing)
    [] Ev.a = "read"     -> cl.up /\ Reads(Cont(cl.cur[B])) = Ev.v /\ Nothing /\ Told(owed)
    [] Ev.a = "open"     -> /\ \/ (Reopen(Ev.s) \/ ReopenSettled(Ev.s)) /\ (Ev.s \in cl'.sus) = Ev.sus
                               \/ Ev.sus /\ ReopenOfOthers(Ev.s)
                            /\ Told(owed)
    [] Ev.a = "break"    -> (IF Ev.s \in se THEN ConnBreak(Ev.s) ELSE Nothing) /\ Told(owed)
    [] Ev.a = "propose"  -> (Propose(cl.isr \ Ev.m) \/ ProposeConnected(cl.isr \ Ev.m)) /\ Told(owed)
    [] Ev.a = "exclude"  -> Exclude(cl.isr \ Ev.m) /\ Told(owed)
    [] Ev.a = "join"     -> rs.t = Ev.s /\ Join /\ Told(owed)
    [] Ev.a = "attach"   -> (\E src \in Ev.m : AttachExcept(Ev.m, src, {})) /\ Reads(Cont(cl'.cur[B])) = Ev.v /\ Told(0)
    [] Ev.a = "early"    -> (\E src \in Ev.m : AttachExcept(Ev.m, src, {B})) /\ Told(0)
    [] Ev.a = "left"     -> cl.up /\ Ev.s \notin cl.isr /\ Nothing /\ Told(owed)
    [] Ev.a = "gone"     -> ClientGone /\ Told(0)
    [] Ev.a = "crash"    -> StoreCrash(Ev.s) /\ Reads(Cont(d'[Ev.s].v[B])) = Ev.v /\ Told(owed)
    [] Ev.a = "loss"     -> DiskLoss(Ev.s) /\ Told(owed)
    [] Ev.a = "resilver" -> (StartRs(Ev.s) \/ StartRsUnheard(Ev.s)) /\ Told(owed)
    [] Ev.a = "planned"  -> rs.t = Ev.s /\ (Plan \/ PlanBlank \/ Nothing) /\ rs'.ph = "copying" /\ Told(owed)
    [] Ev.a = "drop"     -> /\ IF rs.t = Ev.s /\ Ev.s \in se THEN ConnBreak(Ev.s) ELSE rs = NoRs /\ Nothing
                            /\ Told(owed)
    [] Ev.a = "land"     -> Land(Ev.s, B) /\ Told(owed)
    [] Ev.a = "flush"    -> /\ IF ~Ev.c THEN Nothing \/ (rs.t = Ev.s /\ FlushTPart)
                               ELSE IF cl.unf[Ev.s] # {} THEN FlushStore(Ev.s) \/ (rs.t = Ev.s /\ FlushT)
                               ELSE Nothing \/ (rs.t = Ev.s /\ FlushT)
                            /\ Told(owed)
    [] Ev.a = "marks"    -> (IF Ev.s \in rs.wait THEN AskMarks(Ev.s) \/ AskMarksOfOthers(Ev.s) ELSE Nothing)
                            /\ Told(owed)
    [] Ev.a = "presence" -> (IF Ev.s \in rs.wait THEN AskPresence(Ev.s) ELSE Nothing) /\ Told(owed)
    [] Ev.a = "source"   -> PlanReported /\ CopyRead(B, Ev.s) /\ Told(owed)
    [] Ev.a = "copied"   -> rs.t = Ev.s /\ CopyLand(B) /\ Told(owed)
    [] Ev.a = "complete" -> rs.t = Ev.s /\ PlanReported /\ Complete /\ Told(owed)
    [] Ev.a = "stable"   -> (Stable \/ Nothing) /\ Told(owed)

\* A session ends before the store leaves, even if the code reports both at once.
Leaves == Ev.a \in {"exclude", "propose", "crash"}
          /\ \E s \in IF Ev.a = "crash" THEN {Ev.s} ELSE cl.isr \ Ev.m : s \in se /\ ConnBreak(s)

Silent ==
  \/ /\ Told(owed)
     /\ \/ \E s \in Stores : LandLate(s, B) \/ AskPresenceOf(s) \/ \E src \in Stores : HalfAttach(src, s, B)
        \/ CopyLate(B) \/ JoinLate \/ Inherit \/ Leaves \/ FlushTAhead
        \/ Ev.a = "source" /\ Doubt(B)
        \/ rs # NoRs /\ (rs.t \in cl.wit \/ d[rs.t].blank) /\ AskMarks(rs.t)    \* Plan ignores these marks
        \/ rs.ph = "marks" /\ MarksReadBefore /\ AskMarks(rs.t)
        \/ Plan    \* the code reports it only after its scan of the present blocks
        \/ \E s \in Stores : Digest(B, s) \/ SkipEqual(B, s)
        \/ (Ev.a = "gone" /\ Stable)    \* the client died before it learned that the marks were cleared
  \/ (Ev.a # "ack" /\ AckWrite(B) /\ Told(w[B].n))

TInit == InitWith(NoClient, {}) /\ k \in 1..Len(Traces) /\ l = 1 /\ owed = 0
TNext == /\ l <= Len(Traces[k]) /\ k' = k
         /\ \/ l' = l + 1 /\ Step
            \/ l' = l /\ Silent
TSpec == TInit /\ [][TNext]_tvars

\* Event counters do not distinguish states.
View == <<d, se, cl, w, cp, rs, g.nw, g.isr, g.leg, g.bad, k, l, owed>>

\* Always true; reports to the runner how far each trace was matched.
ASSUME \A i \in 1..Len(Traces) : TLCSet(i, 0)
Progress == IF l > TLCGet(k) THEN TLCSet(k, l) /\ PrintT(<<"followed", k, l - 1, Len(Traces[k])>>) ELSE TRUE
\* A trace that was matched to its end needs no second explanation.
Wanted == TLCGet(k) <= Len(Traces[k])
=============================================================================
