---------------------------- MODULE TraceMembers ----------------------------
(****************************************************************************)
(* Checks that runs of metad's real membership core are behaviours of       *)
(* MetadRaftRecover.                                                        *)
(*                                                                          *)
(* TraceData.tla, which is generated, holds Traces: sequences of records.   *)
(* Each record must be explained by one action of the model; no action is   *)
(* silent. The field d describes every machine's disk after the record:     *)
(* member, machine, lineage, incarnation and entries.                       *)
(* control/leader/src/members/test/world.rs simulates the machines and the  *)
(* consensus.                                                               *)
(*                                                                          *)
(*   action of the model      event        from Members::poll, if a leader  *)
(*                                         has done it                      *)
(*   Adopt, Teach, Redirect,  adopt,       the Step (Teach is AddLearner)   *)
(*   Forget                   teach, ...                                    *)
(*   Change, Settle           vote,        SetVoters, begun and ended       *)
(*                            settle                                        *)
(*   Elect                    elect        also TransferLeadership          *)
(*   Wish                     wish         last_incarnation_for             *)
(*   Enter, Learn             entry, learn                                  *)
(*   Recover                  recover      members/recovery.rs              *)
(*   Ship, Restore            ship,        the same, from a metadata backup *)
(*                            restore                                       *)
(*   Lose, PutBack, Move,     lose, back, move, down, up                    *)
(*   Down, Up                                                               *)
(****************************************************************************)
EXTENDS MetadRaftRecover, TraceData

VARIABLES k, l           \* which trace, and its next event
tvars == <<dir, away, up, hist, img, sto, g, n, data, k, l>>

Ev   == Traces[k][l]
M    == Ev.m
H    == Len(hist)        \* the test world tracks only the newest history
Both == {<<M, 0>>, <<M, 1>>}

Step ==
  CASE Ev.a = "adopt"    -> Adopt(H, hist[H].lead, M)
    [] Ev.a = "teach"    -> Teach(H, M)
    [] Ev.a = "redirect" -> Redirect(H, M)
    [] Ev.a = "forget"   -> Forget(H, M)
    [] Ev.a = "vote"     -> Change(H, Ev.v)
    [] Ev.a = "settle"   -> Settle(H)
    [] Ev.a = "elect"    -> Elect(H, Ev.x)
    [] Ev.a = "wish"     -> Wish(H, M, Ev.at) /\ Now(H)'.w[M].over = Ev.o
    [] Ev.a = "entry"    -> Enter(H, Now(H))
    [] Ev.a = "learn"    -> Learn(H, Ev.i, Ev.to)
    [] Ev.a = "lose"     -> Lose(Both)
    [] Ev.a = "back"     -> PutBack(Both)
    [] Ev.a = "move"     -> Move(M)
    [] Ev.a = "down"     -> Down(Both)
    [] Ev.a = "up"       -> Up(Both)
    [] Ev.a = "ship"     -> Ship(H)
    [] Ev.a = "recover"  -> Recover(Ev.x) /\ hist'[H + 1].num = Ev.o
    [] Ev.a = "restore"  -> Restore(Ev.x) /\ hist'[H + 1].num = Ev.o

Disks == {<<x[1], x[2], hist[dir[x].h].num, dir[x].life, dir[x].has>> : x \in {x \in Machines : dir[x].h # 0}}

TInit == Init /\ k \in 1..Len(Traces) /\ l = 1
TNext == l <= Len(Traces[k]) /\ l' = l + 1 /\ k' = k /\ UNCHANGED <<n, data>> /\ Step /\ Disks' = Ev.d
TSpec == TInit /\ [][TNext]_tvars

\* Always true; reports to the runner how far each trace was matched.
ASSUME \A i \in 1..Len(Traces) : TLCSet(i, 0)
Progress == IF l > TLCGet(k) THEN TLCSet(k, l) /\ PrintT(<<"followed", k, l - 1, Len(Traces[k])>>) ELSE TRUE
=============================================================================
