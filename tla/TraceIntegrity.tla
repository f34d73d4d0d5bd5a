--------------------------- MODULE TraceIntegrity ---------------------------
(****************************************************************************)
(* Runs of the real volume core with one to three real store cores are      *)
(* behaviours of CrashIntegrity. server/core/src/test/crash_trace.rs        *)
(* records them, for a volume of one block. A command is recorded when its  *)
(* store executes it.                                                       *)
(*                                                                          *)
(*   action of the model        event             code                      *)
(*   Open, Stamp, Flush, Clear, the same names    the command               *)
(*   Inspect, Confirm, Complete                                             *)
(*   Put                        put               any Write                 *)
(*   Fetch, StartCopy           fetch             the Read of a copy        *)
(*   Verify                     get               any other Read            *)
(*   SendSettle, AnswerSettle   settle, settled   Settle                    *)
(*   Heal                       heal              a Heal that is accepted   *)
(*   (no step)                  status, recent,   the answers to SliceState *)
(*                              changed           and ReadWritten           *)
(*   StartWrite                 write             its first command         *)
(*   EndWrite, EndFlush, Read   ack, flushed,     Effect::Complete          *)
(*                              read                                        *)
(*   Attach, StartResilver      attach, resilver  Establish, StartRs        *)
(*   Remove, Join, Break        members, break    Learn, ConnBreak          *)
(*   Crash, Restart, Corrupt    the same names    the test's faults         *)
(*   Journal, Scrub, Decide, Defer, EndVote, EndRepair, FindEqual,          *)
(*   Overwritten: silent                                                    *)
(****************************************************************************)
EXTENDS CrashIntegrity, Sequences, TraceData

VARIABLES tr, at   \* which trace, and its next event
tvars == <<vars, tr, at>>

Ev == Traces[tr][at]
B  == CHOOSE b \in Blocks : TRUE
Nothing == UNCHANGED vars

Returns(s)  == Ev.v = IF IsProven(s, B) THEN Copy(s, B).data ELSE None
OnlyRead(s) == Verify(s, B) /\ UNCHANGED <<isr, cl, rep, op, host, used>>
Compared(s) == Inspected(s, B) /\ UNCHANGED <<isr, cl, rep, op, host, used>>
Left == [s \in {pair[1] : pair \in Ev.left} |-> [b \in Blocks |-> (CHOOSE pair \in Ev.left : pair[1] = s)[2]]]

\* A resilver may copy more than the model requires, and reads the target before it declares a block lost.
ReadForCopy(s) ==
  \/ Fetch(s, B)
  \/ cl.target # {} /\ StartCopy("resilver", s, B, cl.target)
  \/ used.corrupt > 0 /\ \E t \in isr \ {s} : StartCopy("repair", s, B, {t})
  \/ (Ev.v = None \/ s \in cl.target) /\ OnlyRead(s)

\* The client ignores the answer of a store that it has removed meanwhile, and does not ask for its status.
IsIgnored == at = Len(Traces[tr]) \/ Traces[tr][at + 1].a # "status"
OpenIgnored(s) ==
  /\ s \notin isr /\ st' = [st EXCEPT ![s] = Opened(s)] /\ rep' = [rep EXCEPT ![s].opened = TRUE]
  /\ UNCHANGED <<isr, cl, op, host, used>>

\* An Inspect outside a vote belongs to the comparison of a resilver, and may outlast it.
Step ==
  CASE Ev.a = "open"     -> IF IsIgnored THEN OpenIgnored(Ev.s) ELSE Open(Ev.s)
    [] Ev.a = "status"   -> st[Ev.s].unchecked = Ev.unchecked /\ st[Ev.s].peers = Ev.m /\ Nothing
    [] Ev.a = "recent"   -> (B \in Recent(Ev.s)) = Ev.has /\ Nothing
    [] Ev.a = "changed"  -> (B \in Changed(Ev.s)) = Ev.has /\ Nothing
    [] Ev.a = "attach"   -> Attach
    [] Ev.a = "members"  -> (Remove(isr \ Ev.m) \/ \E t \in Ev.m : Join(t)) /\ isr' = Ev.m
    [] Ev.a = "stamp"    -> Stamp(Ev.s) \/ (rep[Ev.s].kept # {} /\ Complete(Ev.s))
    [] Ev.a = "write"    -> StartWrite(B)
    [] Ev.a = "put"      -> op[B].value = Ev.v /\ Put(Ev.s, B, Ev.fua)
    [] Ev.a = "ack"      -> EndWrite(B)
    [] Ev.a = "flush"    -> Flush(Ev.s)
    [] Ev.a = "flushed"  -> EndFlush(B)
    [] Ev.a = "get"      -> Returns(Ev.s) /\ OnlyRead(Ev.s)
    [] Ev.a = "read"     -> \E s \in Stores : Returns(s) /\ Read(s, B)
    [] Ev.a = "inspect"  -> State(Copy(Ev.s, B)) = Ev.state /\ (Inspect(Ev.s, B) \/ (used.resilver > 0 /\ Compared(Ev.s)))
    [] Ev.a = "confirm"  -> op[B].guess = Ev.guess /\ (Ev.guess => Ev.recorded) /\ Confirm(Ev.s, B)
    [] Ev.a = "fetch"    -> Returns(Ev.s) /\ ReadForCopy(Ev.s)
    [] Ev.a = "settle"   -> SendSettle(Ev.s, Ev.all)
    [] Ev.a = "settled"  -> AnswerSettle(Ev.s, rep[Ev.s])
    [] Ev.a = "clear"    -> IF st[Ev.s].marked THEN Clear(Ev.s) ELSE Nothing
    [] Ev.a = "resilver" -> StartResilver(Ev.s)
    [] Ev.a = "complete" -> Complete(Ev.s)
    [] Ev.a = "heal"     -> Heal(Ev.s, B, Ev.v)
    [] Ev.a = "break"    -> IF rep[Ev.s].open THEN Break(Ev.s) ELSE Nothing
    [] Ev.a = "restart"  -> Restart(Ev.s)
    [] Ev.a = "crash"    -> Crash(Left, Ev.host)
    [] Ev.a = "corrupt"  -> Corrupt(Ev.s, B, FALSE)

\* A store's own steps matter only just before its copy changes.
Changing == IF Ev.a = "crash" THEN DOMAIN Left ELSE IF Ev.a \in {"put", "heal"} THEN {Ev.s} ELSE {}

Silent ==
  \/ Decide(B) \/ Defer(B) \/ EndVote(B) \/ EndRepair(B) \/ Overwritten(B)
  \/ Ev.a = "inspect" /\ \E t \in cl.target : FindEqual(t, B)
  \/ \E s \in Changing : Journal(s, B) \/ Scrub(s, B)

TInit == Init /\ tr \in 1..Len(Traces) /\ at = 1
TNext == /\ at <= Len(Traces[tr]) /\ tr' = tr
         /\ \/ at' = at + 1 /\ Step
            \/ at' = at /\ Silent
TSpec == TInit /\ [][TNext]_tvars

\* Always true; reports to the runner how far each trace was matched.
ASSUME \A i \in 1..Len(Traces) : TLCSet(i, 0)
Progress == IF at > TLCGet(tr) THEN TLCSet(tr, at) /\ PrintT(<<"followed", tr, at - 1, Len(Traces[tr])>>) ELSE TRUE
\* A trace that was matched to its end needs no second explanation.
Wanted == TLCGet(tr) <= Len(Traces[tr])
=============================================================================
