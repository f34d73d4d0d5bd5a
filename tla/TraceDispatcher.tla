--------------------------- MODULE TraceDispatcher ---------------------------
(***************************************************************************)
(* Checks that runs of metad's state machine and of the leader's move      *)
(* planner are behaviours of MetadShardDispatcher.                         *)
(*                                                                         *)
(* TraceData.tla, which is generated, holds Traces: sequences of records.  *)
(* Each record must be explained by one action of the model; no action is  *)
(* silent. The field d lists the slices that metad knows after the record: *)
(* NSID, volume, store, position, state, and the data on the store.        *)
(* control/state/src/apply/move_replica/test/world.rs simulates the        *)
(* stores and the holders.                                                 *)
(*                                                                         *)
(*   action of the model   event          from                             *)
(*   Place, Tell           place, tell    placement/moves.rs;              *)
(*                                        Command::ChangeVolume            *)
(*   Commit, GiveUp        commit,        Command::SetIsr, or its refusal  *)
(*                         unseated                                        *)
(*   Take                  take           another host has the volume      *)
(*   Make, Gone            make, gone     desired_state.rs,                *)
(*                                        slices_of_server                 *)
(*   Ask, Fill, Lose,      ask, fill,                                      *)
(*   Drain, Undrain        lose, ...                                       *)
(***************************************************************************)
EXTENDS MetadShardDispatcher, TraceData

VARIABLES k, l           \* which trace, and its next event
tvars == <<sl, isr, lv, want, md, hold, rq, b, k, l>>

\* All runs begin with the same slices.
Begun     == Traces[1][1].d
TraceVols == {x[2] : x \in Begun}
TraceR    == Cardinality({x[4] : x \in Begun})

Ev == Traces[k][l]

Step ==
  CASE Ev.a = "place"    -> \E n \in Ev.x : Place(Ev.v, n, Ev.t)
    [] Ev.a = "tell"     -> \E n \in Ev.x : Tell(Ev.v, n)
    [] Ev.a = "make"     -> Make(Ev.n)
    [] Ev.a = "gone"     -> Gone(Ev.n)
    [] Ev.a = "fill"     -> Fill(Ev.v, Ev.n)
    [] Ev.a = "ask"      -> Ask(Ev.v, Ev.x)
    [] Ev.a = "commit"   -> Commit(Ev.v)
    [] Ev.a = "unseated" -> GiveUp(Ev.v)
    [] Ev.a = "take"     -> Take(Ev.v)
    [] Ev.a = "drain"    -> Drain(Ev.s)
    [] Ev.a = "undrain"  -> Undrain(Ev.s)
    [] Ev.a = "lose"     -> Lose(Ev.s)

Stands(n) ==
  CASE sl[n].st = "drop"                      -> "dropped"
    [] n \in isr[sl[n].v] \cap lv[sl[n].v]    -> "leaving"
    [] n \in isr[sl[n].v] \ lv[sl[n].v]       -> "in"
    [] n \in lv[sl[n].v] \ isr[sl[n].v]       -> "left"
    [] OTHER                                  -> "out"

Slices == {<<n, sl[n].v, sl[n].s, sl[n].p, Stands(n), md[n]>> : n \in {n \in DOMAIN sl : sl[n].st # "gone"}}

TInit == Init /\ Slices = Begun /\ k \in 1..Len(Traces) /\ l = 2
TNext == l <= Len(Traces[k]) /\ l' = l + 1 /\ k' = k /\ Step /\ Slices' = Ev.d
TSpec == TInit /\ [][TNext]_tvars

\* Always true; reports to the runner how far each trace was matched.
ASSUME \A i \in 1..Len(Traces) : TLCSet(i, 0)
Progress == IF l > TLCGet(k) THEN TLCSet(k, l) /\ PrintT(<<"followed", k, l - 1, Len(Traces[k])>>) ELSE TRUE
=============================================================================
