----------------------------- MODULE TraceShard -----------------------------
(*****************************************************************************)
(* Checks that runs of the real volume core, with clients that keep          *)
(* running after they were superseded, are behaviours of ReplicatedShard:    *)
(* one block, two or three stores, epochs, sessions and single commands.     *)
(* The core runs in its own test world, or with real stores in a simulated   *)
(* cluster (tests/ubs-sim). There, the trace follows one block of one      *)
(* shard among many (Others).                                                *)
(*                                                                           *)
(* TraceData.tla, which is generated, holds Traces: sequences of records.    *)
(* The table gives the action that explains each record. `e` is the          *)
(* client's epoch. A command is recorded when its store executes it, with    *)
(* whether the client received the reply (`h`) and then considers the        *)
(* store fully flushed (`c`). A refused command is not recorded.             *)
(*                                                                           *)
(*   action of the model   event      logged where                           *)
(*                                    (volume: test/world/shard_trace.rs,    *)
(*                                    ubs-sim: sim/recorder/shard.rs)        *)
(*   Attach                attach     metad has granted the epoch            *)
(*   Open                  opens      Command::OpenSlice                     *)
(*   (no step)             open       TraceEvent::Open, and whether the      *)
(*                                    store is suspect now                   *)
(*   ConnBreak             break      TraceEvent::ConnBreak                  *)
(*   Deliver,              W          Command::Write of a host               *)
(*   DeliverUnheard        WF         one that is durable when it is done    *)
(*                         C          a durable copy: replicas are           *)
(*                                    reconciled at attach                   *)
(*                         copy       a copy to a resilver's target          *)
(*                         F          Command::Flush, for whatever purpose   *)
(*                         M          Command::ClearMarks, if it clears one  *)
(*   Stamp                 stamp      Command::Stamp                         *)
(*   RsComplete            complete   Command::CompleteSlice                 *)
(*   Propose, Join         propose,   TraceEvent::Propose, Join              *)
(*                         join                                              *)
(*   Commit                commit     metad has recorded another set         *)
(*   Learn                 learn      TraceEvent::Learn                      *)
(*   Establish or          serve      TraceEvent::Establish without          *)
(*   Reconciled, before               regions, or the first Reconciled;      *)
(*                                    with the value that is served          *)
(*   the same, or Postpone early      a write precedes that event            *)
(*   StartWrite, Overwrite write,     the first command of a host's write    *)
(*                         zero       or discard                             *)
(*   AckWrite, AckFlush    ack,       Effect::Complete                       *)
(*                         flushed                                           *)
(*   (no step)             read       Effect::Complete, with the value       *)
(*   StartRs, DropRs       resilver,  TraceEvent::StartRs, DropRs            *)
(*                         drop                                              *)
(*   ClientCrash           gone       it was killed, or its device failed    *)
(*   Release               release    Effect::Released, and whether it       *)
(*                                    reports equal                          *)
(*   SwitchOver            switch     metad has received that report         *)
(*   StoreCrash, DiskLoss  crash,     the store died, with what it has kept; *)
(*                         loss       a blank disk                           *)
(*                                                                           *)
(* All other steps of a client are silent: TLC finds a point between two     *)
(* events at which they fit. A step that needs a round trip in the model     *)
(* may be taken once its stores have answered, before the client reports     *)
(* it (Ahead). After an interrupted reconcile, the model reopens all         *)
(* sessions, whereas the code waits for the commands in flight. Such an      *)
(* Open is therefore silent if the store already knows the session.          *)
(*                                                                           *)
(* In a cluster, a flush is an event only if the block may have unflushed    *)
(* writes. Steps caused by other blocks and shards have their own names:     *)
(* LostOthers, StampOthers, ProposeOthers, OfOthers, GiveUp.                 *)
(*****************************************************************************)
EXTENDS ReplicatedShard, Sequences, TraceData

VARIABLES k, l       \* which trace, and its next event
tvars == <<md, bk, d, m, cl, net, g, k, l>>

Ev == Traces[k][l]
E  == Ev.e
S  == Ev.s
Is(a)    == Ev.a = a
Same     == UNCHANGED vars
Del(x)   == IF x.s \in cl[x.e].on /\ Alive(x.e) /\ ~Ev.h THEN DeliverUnheard(x) ELSE Deliver(x)
\* messages of the event's client to its store
To(ts)   == {x \in net : x.e = E /\ x.s = S /\ x.t \in ts}

\* The value that a block reads as after a write or a discard.
Zeroes   == [i \in DOMAIN Traces |->
               {Traces[i][j].v : j \in {j \in DOMAIN Traces[i] : Traces[i][j].a = "zero"}}]
Reads(v) == IF v = -1 \/ v \in Zeroes[k] THEN 0 ELSE v

-----------------------------------------------------------------------------
(* Commands *)

\* A flush that covers all unflushed writes of the block, of which there is at least one.
Covers == Others /\ Ev.h /\ Ev.c /\ Alive(E) /\ S \in cl[E].on \cap cl[E].unf

\* The flush did not cover the unflushed writes, regardless of the model's state.
Uncovers == Ev.h /\ ~Ev.c /\ Alive(E) /\ S \in cl[E].unf /\ S \notin cl'[E].unf

Flush ==
  \/ \E x \in To({"F", "RF"}) : Del(x) /\ (Ev.h /\ S \in cl[E].on => Ev.c = (S \notin cl'[E].unf))
  \/ \E x \in To({"C"}) : m[S].v = x.v /\ Del(x)
  \* A reconcile flushes every member first.  One that differs gets its copy afterwards.
  \/ \E x \in To({"C"}) : m[S].v # x.v /\ Same
  \* the flush is for other blocks, or for nothing that the model tracks
  \/ ~Covers /\ Same

\* A write and a flush of its own, in one step.
Durably(x) ==
  /\ Admit(x) /\ net' = net \ {x}
  /\ d' = [d EXCEPT ![S].mark = FMark, ![S].pd = {x.v}]
  /\ m' = [m EXCEPT ![S].v = x.v]
  /\ cl' = IF Ev.h /\ S \in cl[E].on /\ Alive(E)
           THEN [Reply(x) EXCEPT ![E].unf = @ \ {S}, ![E].fl = cl[E].fl] ELSE cl
  /\ UNCHANGED <<md, bk, g>>

\* Equal data was rewritten because of adjacent blocks.
OfOthers == Others /\ Reads(m[S].v) = Ev.v /\ Same

\* A store executes commands only for the client that has the session.
Admits == m[S].se = <<E, 1>>

Performed == Admits /\
  CASE Is("W")    -> \E x \in To({"W"}) : x.v = Ev.v /\ Del(x)
    [] Is("WF")   -> \E x \in To({"W"}) : x.v = Ev.v /\ Durably(x)
    [] Is("copy") -> (\E x \in To({"W"}) : Reads(x.v) = Ev.v /\ Del(x)) \/ OfOthers
    [] Is("C")    -> (\E x \in To({"C"}) : Reads(x.v) = Ev.v /\ Del(x)) \/ OfOthers
    [] Is("F")    -> Flush
    [] Is("M")    -> (\E x \in To({"M"}) : Deliver(x) /\ ~d'[S].mark) \/ (Others /\ ~d[S].mark /\ Same)

-----------------------------------------------------------------------------
\* The store lost its disk or its cache since the client's last session with it.
LostSince ==
  LET T == Traces[k] IN
  \E j \in 1..l : /\ T[j].a \in {"crash", "loss"} /\ T[j].s = S
                  /\ \A i \in j..(l - 1) : ~(T[i].a = "open" /\ T[i].e = E /\ T[i].s = S)

\* The store lost only writes to other blocks.
LostOthers ==
  /\ Others /\ Ev.sus /\ S \in cl[E].on \ cl[E].stale /\ LostSince
  /\ cl' = [cl EXCEPT ![E].stale = @ \cup {S}]
  /\ UNCHANGED <<md, bk, d, m, net, g>>

\* The membership of this shard is unchanged, or is about to change. A store outside it is only probed, with the stamp
\* that it already holds.
StampedBefore ==
  Others => cl[E].seq = 0 \/ S \in cl[E].stamped \/ cl[E].pend # NoSet \/ S \notin (cl[E].on \cap cl[E].isr)

\* A store of another shard has vouched.
StampOthers ==
  LET c == cl[E] IN
  /\ Others /\ c.st \in {"att", "again", "act"} /\ c.pend = NoSet /\ c.seq > 0
  /\ S \in c.isr \ c.stamped /\ Valid(E, S) /\ c.stamped = {} /\ ~Vouches(E, S)
  /\ d' = [d EXCEPT ![S].sq = c.seq, ![S].si = c.isr]
  /\ cl' = [cl EXCEPT ![E].stamped = {S}]
  /\ UNCHANGED <<md, bk, m, net, g>>

\* A member that holds no part of this shard vouches for the membership.
ProposeOthers ==
  LET c    == cl[E]
      here == {s \in Ev.m : Valid(E, s)} IN
  /\ Others /\ Alive(E) /\ c.pend = NoSet /\ (c.st = "att" => md.ver)
  /\ Ev.m \subseteq c.isr /\ Ev.m # c.isr /\ Ev.m \cap c.stale = {}
  /\ here # {} /\ \A s \in here : ~Vouches(E, s)
  /\ cl' = [cl EXCEPT ![E].pend = Ev.m]
  /\ UNCHANGED <<md, bk, d, m, net, g>>

Opens ==
  IF Alive(E) /\ (S \in WS(E) \/ ~md.ver) /\ S \notin cl[E].stale
  THEN S \notin cl[E].on /\ Open(E, S)
  ELSE Same                       \* not one of its stores, or not trusted any more

Step ==
  CASE Is("attach")   -> Attach(E)
    [] Is("opens")    -> Opens
    [] Is("open")     -> ((S \in WS(E) => Ev.sus = (S \in cl[E].stale)) /\ Same) \/ LostOthers
    [] Is("break")    -> IF S \in cl[E].on THEN ConnBreak(E, S) ELSE Same
    [] Is("stamp")    -> Admits /\ (Stamp(E, S) \/ StampOthers \/ (StampedBefore /\ Same))
    [] Is("complete") -> cl[E].rs.t = S /\ RsComplete(E)
    [] Is("propose")  -> (cl[E].pend = Ev.m /\ Same) \/ Propose(E, Ev.m) \/ ProposeOthers
    [] Is("join")     -> cl[E].rs.t = S /\ Join(E)
    [] Is("commit")   -> (md.isr = Ev.m /\ Same) \/ (Commit(E) /\ md'.isr = Ev.m)
    [] Is("learn")    -> cl[E].pend = Ev.m /\ Learn(E)
    [] Is("serve")    -> cl[E].st = "act" /\ Reads(cl[E].cur) = Ev.v /\ Same
    [] Is("early")    -> cl[E].st \in {"act", "again"} /\ Same
    [] Ev.a \in {"write", "zero"} -> (StartWrite(E) \/ (Traces[k][l - 1].a = "early" /\ Overwrite(E))) /\ cl'[E].w.v = Ev.v
    [] Is("ack")      -> AckWrite(E) /\ cl[E].w.v = Ev.v
    [] Is("flushed")  -> IF cl[E].st = "act" THEN AckFlush(E, cl[E].cur) ELSE Same
    [] Is("read")     -> cl[E].st = "act" /\ Reads(cl[E].cur) = Ev.v /\ Same
    [] Is("resilver") -> StartRs(E, S)
    [] Is("drop")     -> IF cl[E].rs.t = S THEN DropRs(E) ELSE cl[E].rs = NoRs /\ Same
    [] Is("gone")     -> ClientCrash(E)
    [] Is("release")  -> Release(E, Ev.equal)
    [] Is("switch")   -> SwitchOver(E)
    [] Is("crash")    -> StoreCrash(S) /\ Reads(m'[S].v) = Ev.v
    [] Is("loss")     -> DiskLoss(S)
    [] OTHER          -> Performed

-----------------------------------------------------------------------------
(* Silent steps *)

\* Flushes for which no client waits any more. In a cluster, any later flush of their store could be one of them.
Abandoned == {x \in net : Others /\ x.t = "F" /\ x.v # cl[x.e].fl.v}

\* The flush before this one was for other blocks, and was sent too early to cover this one.
GiveUp ==
  /\ Covers /\ cl[E].fl # NoFl /\ (To({"F"}) \subseteq Abandoned \/ S \notin cl[E].fl.cov)
  /\ cl' = [cl EXCEPT ![E].fl = NoFl]
  /\ net' = {x \in net : x.e # E \/ x.t # "F"}
  /\ UNCHANGED <<md, bk, d, m, g>>

\* An event of client e is the next of its kind among those to come.
Coming(a, e, p(_)) ==
  LET T  == Traces[k]
      at == {j \in l..Len(T) : T[j].a = a /\ T[j].e = e} IN
  at # {} /\ p(T[CHOOSE j \in at : \A i \in at : j <= i])

\* A command of client e is executed by a store later.
Later(as, e) == \E j \in l..Len(Traces[k]) : Traces[k][j].a \in as /\ Traces[k][j].e = e

\* Events that take a store away from a client. Steps that need the store come first.
Takes == Ev.a \in {"crash", "loss", "opens", "break", "drop", "learn", "gone", "release"}

Ahead ==
  Takes /\ \E e \in Epochs, new \in SUBSET Stores :
             Coming("propose", e, LAMBDA x : x.m = new) /\ Propose(e, new)

\* Since the last membership change, an earlier client has stamped the store and died before the
\* reply, or the store has died before it replied.
StampedUnheard(e, s) ==
  LET T == Traces[k] IN
  Others /\ \E j \in 1..(l - 1) :
    /\ T[j].a \in {"stamp", "crash"} /\ T[j].s = s /\ T[j].e < e
    /\ \A i \in j..(l - 1) : T[i].a # "commit"

Serves(e) ==
  /\ Takes \/ (E = e /\ Ev.a \in {"serve", "early", "C", "F"})
  /\ \/ \E src \in Stores : Establish(e, src)
     \/ Reconciled(e)
     \/ Later({"early"}, e) /\ Postpone(e)
     \* equal, and durable since a Settle or the open: nothing is sent
     \/ \E x \in net : x.t = "C" /\ x.e = e /\ m[x.s].v = x.v /\ Deliver(x)
     \* after an interrupted reconcile
     \/ cl[e].st = "again" /\ \E s \in Stores : m[s].se = <<e, 1>> /\ Open(e, s)
     \* the store already has the stamp
     \/ cl[e].st = "att" /\ \E s \in Stores :
          (StampedUnheard(e, s) \/ (d[s].sq = cl[e].seq /\ d[s].si = cl[e].isr)) /\ Stamp(e, s)

Resilvers(e) ==
  /\ cl[e].rs # NoRs
  /\ \/ \E src \in Stores : (Is("copy") \/ (Takes /\ Later({"copy"}, e))) /\ RsCopy(e, src)
     \/ RsCopied(e)
     \/ (Is("F") \/ Is("ack")) /\ RsSpared(e)
     \* data that the target already has is not copied
     \/ Is("F") /\ cl[e].rs.t = S /\ \E src \in Stores : Reads(m[src].v) = Reads(m[S].v) /\ RsCopy(e, src)
     \/ Is("F") /\ \E x \in net : x.t = "W" /\ x.e = e /\ x.s = cl[e].rs.t
          /\ cl[e].rs.ph = "copying" /\ Reads(m[x.s].v) = Reads(x.v) /\ Deliver(x)
     \/ Is("F") /\ cl[e].rs.t = S /\ RsFlush(e)

\* The block was unflushed but settled, so the restarted store has kept it and is not suspect (rule L2).
WasSettled ==
  /\ Is("opens") /\ Alive(E) /\ S \in cl[E].unf \ cl[E].on /\ cl[E].inc[S] # d[S].inc
  /\ Reads(m[S].v) \in {Reads(cl[E].cur)} \cup IF cl[E].w = None THEN {} ELSE {Reads(cl[E].w.v)}
  /\ cl' = [cl EXCEPT ![E].unf = @ \ {S}]
  /\ UNCHANGED <<md, bk, d, m, net, g>>

Silent ==
  \/ Ahead
  \/ WasSettled
  \/ \E e \in Epochs : Serves(e) \/ Resilvers(e)
  \/ (Ev.a \in {"W", "WF"} \/ (Is("F") /\ (Others => Covers))) /\ Resend(E, S)
  \/ /\ Ev.a \in {"break", "drop", "learn", "gone", "release"} /\ Later({"W", "WF", "F"}, E)
     /\ \E s \in Stores : Resend(E, s)
  \/ Ev.a \in {"F", "flushed", "release", "M"} /\ (Others => Is("F") /\ Covers) /\ StartFlush(E)
  \/ Is("F") /\ GiveUp
  \* one flush of the store serves two requests
  \/ Is("F") /\ \E x \in To({"F", "RF"}) : Del(x) /\ (Others /\ x.t = "F" => ~Uncovers)
  \/ (Is("M") \/ (Takes /\ Later({"M"}, E))) /\ Stable(E)
  \* the previous session ended before the client was notified
  \/ Is("opens") /\ S \in cl[E].on /\ Alive(E) /\ ConnBreak(E, S)
  \* a dead client's write takes effect before the power fails
  \/ Others /\ Is("crash") /\ \E x \in net : x.s = S /\ x.t \in {"W", "C"} /\ ~Alive(x.e) /\ Deliver(x)
  \* a dead client's request arrives
  \/ Ev.a \in {"gone", "release"} /\ cl[E].pend # NoSet /\ Coming("commit", E, LAMBDA x : x.m = cl[E].pend) /\ Commit(E)

TInit == Init /\ k \in 1..Len(Traces) /\ l = 1
TNext == /\ l <= Len(Traces[k]) /\ k' = k
         /\ \/ l' = l + 1 /\ Step
            \/ l' = l /\ Silent
TSpec == TInit /\ [][TNext]_tvars

\* Event counters do not distinguish states. Neither do abandoned flushes, each of which would double their number.
View == <<md, d, m, cl, net \ Abandoned, g.nv, g.est, g.ev, g.fv, g.legal, g.bad, k, l>>

\* Always true; reports to the runner how far each trace was matched.
ASSUME \A i \in 1..Len(Traces) : TLCSet(i, 0)
Progress == IF l > TLCGet(k) THEN TLCSet(k, l) /\ PrintT(<<"followed", k, l - 1, Len(Traces[k])>>) ELSE TRUE
\* A trace that was matched to its end needs no second explanation.
Wanted == TLCGet(k) <= Len(Traces[k])
=============================================================================
