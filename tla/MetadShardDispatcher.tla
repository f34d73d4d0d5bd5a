------------------------- MODULE MetadShardDispatcher -------------------------
(***************************************************************************)
(* Volumes that move from store to store: what metad records, what its     *)
(* leader decides, and what the stores and the holder of a volume do.      *)
(*                                                                         *)
(* What it shows. No move reduces the number of in-sync replicas (KeepsR). *)
(* The slice of a joining replica is never mistaken for a complete one     *)
(* (ReadsWhole). The store of each in-sync slice of a clone also has the   *)
(* parent's slice (ParentThere). A draining store eventually becomes       *)
(* empty, whatever else is requested meanwhile, and even if the moves of   *)
(* other volumes are stalled (Ends). A new volume becomes ready even if    *)
(* one of its stores dies (Created).                                       *)
(*                                                                         *)
(* Abstractions. Each volume has one part for each position, and each      *)
(* shard has a replica in all of them. A resilver is one step here;        *)
(* ReplicatedShard and ResilverRecovery model its details. Capacity is     *)
(* unlimited. A volume's holder has one request at metad at a time, and    *)
(* may learn of new replica slots while it waits. TraceDispatcher checks   *)
(* runs of the code against this model.                                    *)
(*                                                                         *)
(*   here                 code                                             *)
(*   Place, Tell          control/state/src/placement/moves.rs (when),     *)
(*                        apply/move_replica.rs  Step::move_slice          *)
(*                        (whether), apply/destination.rs                  *)
(*   Vacated, Unwanted    query/vacated_replicas.rs,                       *)
(*                        placement/moves/unwanted.rs                      *)
(*   Ended                apply/move_replica.rs  Step::end_moves           *)
(*   PlaceAgain,          apply/creation.rs                                *)
(*   StartWithout, Ready                                                   *)
(*   Commit               apply/attach.rs  Step::set_isr                   *)
(*   Take                 apply/move_replica.rs                            *)
(*                        Step::cancel_needed_removals, at level 14        *)
(*   Make, Gone           control/state/src/desired_state.rs,              *)
(*                        server/store/src/core/clones.rs                         *)
(*   Fill, Ask            client/volume/src/core/replica_slots.rs, repair/        *)
(***************************************************************************)
EXTENDS Integers, Sequences, FiniteSets, TLC

CONSTANTS
  Stores,        \* numbers; the volume begins on the first R
  R,             \* positions, each with a copy
  Vols,          \* "v", and either its clone "c" or an unrelated volume "w"
  Stalled,       \* volumes whose holder copies nothing
  Slots,         \* moves that may run at a time
  Creating,      \* "v" begins without slices, and one store may die before it is ready
  MaxSlices,     \* slices created in the whole behaviour
  MaxDrain,      \* requests to drain a store
  MaxBack,       \* ... that are cancelled
  MaxLose,       \* disks that are lost and come back blank
  FNeeded,       \* no replica leaves before other stores have its data
  FBorn,         \* the slice of a joining replica is created incomplete
  FFamily,       \* the parent's slice arrives before the clone's and leaves after it
  FApart,        \* an in-sync replica is not given up for one that shares its store with another position
  FNamed,        \* a store that returns gets a new name, so that a request identifies a slice
  FUnseated,     \* a holder that asks for a store without a slot is notified, and aborts the request
  FProgress,     \* only moves that make progress occupy a slot
  FPlaceAgain    \* a new volume does not wait for a dead store

VARIABLES
  sl,     \* slices that metad knows or knew, by NSID: volume, store, position, "seat" "drop" "gone"
  isr,    \* of each volume, the slices that are in sync
  lv,     \* the slices that are to leave
  want,   \* the stores that are draining, or are being replaced because they are offline
  md,     \* slices on the medium: "none" "part" "stale" "whole", and "blank": partial, but claims to be complete
  hold,   \* for each volume, the in-sync set as its holder knows it
  rq,     \* the in-sync set that the holder has requested; {}: none
  b       \* budgets; whether "v" is still new, and the stores that died meanwhile;
          \* the stores in want that are known to be draining, or to be only offline (see Take)

vars == <<sl, isr, lv, want, md, hold, rq, b>>

Pos == 1..R

Init ==
  LET of(v) == [p \in Pos |-> [v |-> v, s |-> p, p |-> p, st |-> "seat"]] IN
  /\ sl   = of("v") \o (IF "c" \in Vols THEN of("c") ELSE IF "w" \in Vols THEN of("w") ELSE <<>>)
  /\ isr  = [v \in Vols |-> {n \in DOMAIN sl : sl[n].v = v}]
  /\ lv   = [v \in Vols |-> {}]
  /\ want = {}
  /\ md   = [n \in DOMAIN sl |-> IF Creating THEN "none" ELSE "whole"]
  /\ hold = isr
  /\ rq   = [v \in Vols |-> {}]
  /\ b    = [drain |-> 0, back |-> 0, lose |-> 0, new |-> Creating, dead |-> {},
             draining |-> {}, offline |-> {}]

-----------------------------------------------------------------------------
Seats(S, v)      == {n \in DOMAIN S : S[n].v = v /\ S[n].st = "seat"}
HasSeat(v, n)    == n \in DOMAIN sl /\ sl[n].v = v /\ sl[n].st = "seat"
Beside(S, n, m)  == m # n /\ S[m].p = S[n].p
\* The slices of a volume that have the store and the position of n.
With(S, v, n)    == {m \in Seats(S, v) : S[m].s = S[n].s /\ S[m].p = S[n].p}
\* The slices of a clone that read from the parent's slice n.
ClonesOn(S, v, n) == IF v = "v" /\ "c" \in Vols THEN With(S, "c", n) ELSE {}

\* The slices that replace n, or will replace it.
Heirs(v, n) == {m \in DOMAIN sl \ lv[v] : Beside(sl, n, m) /\ HasSeat(v, m)}

\* Replica slots that are free once I is in sync and L is to leave.
Free(S, v, I, L) ==
  {n \in Seats(S, v) \ I :
     /\ \E m \in I \ L : Beside(S, n, m)
     /\ n \in L \/ (ClonesOn(S, v, n) = {} /\ \E m \in I : Beside(S, n, m) /\ m > n)}

Drop(S, N) == [n \in DOMAIN S |-> IF n \in N THEN [S[n] EXCEPT !.st = "drop"] ELSE S[n]]

\* metad's record of a volume after the slices that left have lost their slots. The parent of a
\* clone may have been waiting for that.
Ended(S, v, I, L) ==
  \E free \in {Free(S, v, I, L)} : \E left \in {Drop(S, free)} :
  \E below \in {IF v = "c" THEN Free(left, "v", isr["v"], lv["v"]) ELSE {}} :
  /\ sl'  = Drop(left, below)
  /\ isr' = [isr EXCEPT ![v] = I]
  /\ lv'  = [o \in Vols |-> IF o = v THEN L \ free ELSE lv[o] \ below]

-----------------------------------------------------------------------------
(* The leader *)

\* The volume is being copied to a store, as far as the leader can tell.
HasSlot(v) ==
  /\ FProgress => v \notin Stalled
  /\ \E n \in Seats(sl, v) \ isr[v] : \E m \in isr[v] : Beside(sl, n, m)

\* The whole family is in sync at the store and the position of n.
Arrived(v, n) == \A o \in (IF "c" \in Vols THEN Vols ELSE {v}) : With(sl, o, n) \cap (isr[o] \ lv[o]) # {}

\* n has been copied, so another position may take its store: the removal of n may be waiting for
\* that repair. Only a family can have an older slice as its destination.
Vacated(v, n) == \E h \in Heirs(v, n) : Arrived(v, h) /\ (h > n \/ "c" \in Vols)

\* The slices of other positions that stay on the store of n.
Neighbours(v, n) == {m \in Seats(sl, v) \ lv[v] : sl[m].s = sl[n].s /\ sl[m].p # sl[n].p}
Displaced(v, n)  == \E m \in Neighbours(v, n) : m > n
Unwanted(v, n)   == sl[n].s \in want \/ Neighbours(v, n) # {}

\* A store is assigned to replace n. An earlier target that is no longer usable is dropped, together
\* with the clones that followed it. If those have no other replica, it stays until they have moved
\* on. A volume may get a third store while it is in sync on two that are both to be emptied. A
\* member of a family may do so in any case, and a clone follows its parent for any reason.
Place(v, n, t) ==
  LET heirs == Heirs(v, n)
      last  == {h \in heirs : \A o \in heirs : o <= h}
      with  == UNION {ClonesOn(sl, v, h) : h \in last}
      third == heirs \cap isr[v] # {}
      gone  == IF ~third /\ \A c \in with : c \notin isr["c"] /\ Heirs("c", c) # {} THEN last \cup with ELSE {} IN
  /\ t \notin want /\ HasSeat(v, n) /\ n \notin lv[v]
  /\ Unwanted(v, n) \/ v = "c" \/ ("c" \in Vols /\ heirs # {})
  /\ \A m \in Seats(sl, v) \ lv[v] : sl[m].s = t => sl[m].p # sl[n].p /\ (v = "c" \/ Vacated(v, m))
  /\ ~b.new /\ Cardinality({o \in Vols \ {v} : HasSlot(o)}) < Slots
  /\ "c" \in Vols \/ \A h \in (IF third THEN heirs ELSE last) : Unwanted(v, h)
  /\ v = "c" /\ FFamily => \E m \in isr["v"] \ lv["v"] : sl[m].s = t /\ sl[m].p = sl[n].p
  /\ Len(sl) < MaxSlices
  /\ sl' = Append(Drop(sl, gone), [v |-> v, s |-> t, p |-> sl[n].p, st |-> "seat"])
  /\ md' = Append(md, "none")
  /\ lv' = [o \in Vols |-> lv[o] \ gone]
  /\ UNCHANGED <<isr, want, rq, b, hold>>

\* A slice whose replacement is in sync is ordered to leave. A family does not return to a displaced
\* slice while it is in sync elsewhere, because one disk would then have two of its replicas.
Tell(v, n) ==
  LET heirs == IF FNeeded THEN Heirs(v, n) \cap isr[v] ELSE Heirs(v, n) IN
  /\ HasSeat(v, n) /\ n \notin lv[v] /\ heirs # {}
  /\ Unwanted(v, n) \/ "c" \in Vols \/ \E h \in heirs : sl[h].s \notin want
  /\ FApart /\ Arrived(v, n) => \E h \in heirs : ~Displaced(v, h)
  /\ FFamily => ClonesOn(sl, v, n) = {}
  /\ Ended(sl, v, isr[v], lv[v] \cup {n})
  /\ UNCHANGED <<want, md, rq, b, hold>>

-----------------------------------------------------------------------------
(* A new volume.  It has no holder yet, so metad changes its in-sync set alone. *)

SetMembers(I) == isr' = [isr EXCEPT !["v"] = I] /\ hold' = [hold EXCEPT !["v"] = I]
Blocks(n)     == FPlaceAgain /\ b.new /\ n \in isr["v"] /\ sl[n].s \in b.dead

\* The slice on a dead store is assigned to another store, and is in sync from the start.
PlaceAgain(n, t) ==
  /\ Blocks(n) /\ t \notin want /\ Len(sl) < MaxSlices
  /\ \A m \in Seats(sl, "v") : sl[m].s # t
  /\ sl' = Append(Drop(sl, {n}), [v |-> "v", s |-> t, p |-> sl[n].p, st |-> "seat"])
  /\ md' = Append(md, "none")
  /\ SetMembers((isr["v"] \ {n}) \cup {Len(sl) + 1})
  /\ UNCHANGED <<lv, want, rq, b>>

\* If no store can take it, the dead store leaves the in-sync set and misses all writes.
StartWithout(n) ==
  /\ Blocks(n) /\ isr["v"] # {n}
  /\ SetMembers(isr["v"] \ {n})
  /\ md' = [md EXCEPT ![n] = IF @ = "whole" THEN "stale" ELSE @]
  /\ UNCHANGED <<sl, lv, want, rq, b>>

Ready ==
  /\ b.new /\ \A n \in isr["v"] : md[n] = "whole"
  /\ b' = [b EXCEPT !.new = FALSE]
  /\ UNCHANGED <<sl, isr, lv, want, md, hold, rq>>

\* The store creates nothing any more, and is to be replaced.
Die(s) ==
  /\ b.new /\ b.dead = {}
  /\ want' = want \cup {s} /\ b' = [b EXCEPT !.dead = {s}]
  /\ UNCHANGED <<sl, isr, lv, md, hold, rq>>

-----------------------------------------------------------------------------
(* The holder *)

Works(v) == ~b.new /\ v \notin Stalled

\* A slice that is out of sync, as seen by a holder that identifies slices by name.
Out(v, n) == HasSeat(v, n) /\ \A m \in hold[v] : IF FNamed THEN m # n ELSE sl[m].s # sl[n].s

\* A slice is resilvered. Reads of a clone's slice fall through to the parent's slice on the same
\* store.
Fill(v, n) ==
  /\ Works(v) /\ Out(v, n) /\ md[n] \in {"part", "stale"} /\ \E m \in hold[v] : md[m] = "whole"
  /\ md' = [md EXCEPT ![n] = "whole"]
  /\ UNCHANGED <<sl, isr, lv, want, rq, b, hold>>

\* Each position keeps a replica that is not leaving.
Spared(v) == {sl[m].p : m \in {m \in hold[v] \ lv[v] : md[m] = "whole"}} = Pos

MayAsk(v, new) ==
  \/ \E n \in (new \ hold[v]) \cap DOMAIN sl : new = hold[v] \cup {n} /\ md[n] \in {"whole", "blank"} /\ Out(v, n)
  \/ \E n \in hold[v] \ new : /\ new = hold[v] \ {n} /\ \E m \in new : md[m] = "whole"
                              /\ md[n] # "whole" \/ (n \in lv[v] /\ (FNeeded => Spared(v)))
Ask(v, new) ==
  /\ Works(v) /\ rq[v] = {} /\ MayAsk(v, new)
  /\ rq' = [rq EXCEPT ![v] = new]
  /\ UNCHANGED <<sl, isr, lv, want, md, b, hold>>

\* How metad interprets the request.
Meant(v)  == {n \in Seats(sl, v) : \E m \in rq[v] : IF FNamed THEN m = n ELSE sl[m].s = sl[n].s}
Seated(v) == Cardinality(Meant(v)) = Cardinality(rq[v])

\* metad records the request. Removed slices miss writes from now on.
Commit(v) ==
  rq[v] # {} /\ Seated(v) /\ \E new \in {Meant(v)} :
  /\ Ended(sl, v, new, lv[v])
  /\ md' = [n \in DOMAIN md |-> IF n \in isr[v] \ new /\ md[n] = "whole" THEN "stale" ELSE md[n]]
  /\ hold' = [hold EXCEPT ![v] = rq[v]] /\ rq' = [rq EXCEPT ![v] = {}]
  /\ UNCHANGED <<want, b>>

GiveUp(v) ==
  /\ FUnseated /\ ~Seated(v)
  /\ rq' = [rq EXCEPT ![v] = {}]
  /\ UNCHANGED <<sl, isr, lv, want, md, hold, b>>

\* The leaving slices that are in sync while no replacement is. A slice is excluded if its store has
\* a second slice of the volume at that position, because clones cannot move between the two.
Unreplaced(v) ==
  {n \in lv[v] \cap isr[v] :
     /\ Heirs(v, n) \cap isr[v] = {}
     /\ \A m \in Seats(sl, v) : Beside(sl, n, m) => sl[m].s # sl[n].s}

\* Another holder takes the volume, and the pending request arrives too late. metad cancels the
\* removal of each unreplaced slice, unless its store is draining. A store that is only offline keeps
\* its slice. No other action depends on why a store is in want. To save states, the first Take that
\* needs the reason chooses it, and the choice holds until Undrain.
Take(v) ==
  LET undecided == ({sl[n].s : n \in Unreplaced(v)} \cap want) \ (b.draining \cup b.offline) IN
  \E offline \in SUBSET undecided : \E draining \in {b.draining \cup (undecided \ offline)} :
  /\ Ended(sl, v, isr[v], lv[v] \ {n \in Unreplaced(v) : sl[n].s \notin draining})
  /\ rq' = [rq EXCEPT ![v] = {}] /\ hold' = [hold EXCEPT ![v] = isr[v]]
  /\ b' = [b EXCEPT !.draining = draining, !.offline = @ \cup offline]
  /\ UNCHANGED <<want, md>>

-----------------------------------------------------------------------------
(* Stores *)

\* A clone's slice is created only where the parent's slice is complete.
Make(n) ==
  /\ n \in DOMAIN sl /\ sl[n].st = "seat" /\ md[n] = "none" /\ sl[n].s \notin b.dead
  /\ sl[n].v = "c" /\ FFamily => \E m \in With(sl, "v", n) : md[m] \in {"whole", "stale"}
  /\ md' = [md EXCEPT ![n] = IF b.new /\ n \in isr["v"] THEN "whole" ELSE IF FBorn THEN "part" ELSE "blank"]
  /\ UNCHANGED <<sl, isr, lv, want, rq, b, hold>>

Gone(n) ==
  /\ n \in DOMAIN sl /\ sl[n].st = "drop"
  /\ sl' = [sl EXCEPT ![n].st = "gone"] /\ md' = [md EXCEPT ![n] = "none"]
  /\ UNCHANGED <<isr, lv, want, rq, b, hold>>

\* A disk is lost that did not hold the last replica of any data.
Lose(s) ==
  /\ b.lose < MaxLose /\ \A v \in Vols : \E m \in isr[v] : sl[m].s # s /\ md[m] = "whole"
  /\ \E n \in DOMAIN md : sl[n].s = s /\ md[n] # "none"
  /\ md' = [n \in DOMAIN md |-> IF sl[n].s = s THEN "none" ELSE md[n]]
  /\ b' = [b EXCEPT !.lose = @ + 1]
  /\ UNCHANGED <<sl, isr, lv, want, rq, hold>>

-----------------------------------------------------------------------------
(* Operator requests                                                       *)

Drain(s) ==
  /\ s \notin want /\ b.drain < MaxDrain
  /\ want' = want \cup {s} /\ b' = [b EXCEPT !.drain = @ + 1]
  /\ UNCHANGED <<sl, isr, lv, md, rq, hold>>

Undrain(s) ==
  /\ s \in want /\ b.back < MaxBack
  /\ want' = want \ {s}
  /\ b' = [b EXCEPT !.back = @ + 1, !.draining = @ \ {s}, !.offline = @ \ {s}]
  /\ UNCHANGED <<sl, isr, lv, md, rq, hold>>

\* The conditions before the actions repeat what those require, so that TLC skips them early.
GoesOn ==
  \/ \E v \in Vols :
       \/ \E n \in Seats(sl, v) :
            \/ n \notin hold[v] /\ (Fill(v, n) \/ Ask(v, hold[v] \cup {n}))
            \/ Tell(v, n)
            \/ Len(sl) < MaxSlices /\ (Unwanted(v, n) \/ "c" \in Vols) /\ \E t \in Stores : Place(v, n, t)
       \/ rq[v] = {} /\ \E n \in hold[v] : Ask(v, hold[v] \ {n})
       \/ rq[v] # {} /\ (Commit(v) \/ GiveUp(v))
  \/ \E n \in DOMAIN sl : Make(n) \/ Gone(n)
  \/ b.new /\ (Ready \/ \E n \in DOMAIN sl : StartWithout(n) \/ \E t \in Stores : PlaceAgain(n, t))

Wishes == \E s \in Stores : Lose(s) \/ Drain(s) \/ Undrain(s) \/ Die(s)
Next   == GoesOn \/ Wishes \/ \E v \in Vols : Take(v)

Spec == Init /\ [][Next]_vars
\* No move ends if the holder changes before every reply, so holder changes eventually stop.
FairSpec == Spec /\ WF_vars(GoesOn) /\ <>[][GoesOn \/ Wishes]_vars

-----------------------------------------------------------------------------
Whole(v)    == {n \in isr[v] : md[n] = "whole"}
KeepsR      == b.new \/ \A v \in Vols : Cardinality({sl[n].p : n \in Whole(v)}) >= R - b.lose - Cardinality(b.dead)
ReadsWhole  == \A v \in Vols : \A n \in isr[v] : md[n] # "blank"
ParentThere == "c" \in Vols =>
  \A n \in Whole("c") : \E m \in With(sl, "v", n) : md[m] \in {"whole", "stale"}

Settled == \A v \in Vols \ Stalled :
             /\ lv[v] = {} /\ isr[v] = Seats(sl, v) /\ Cardinality(isr[v]) = R
             /\ \A n \in isr[v] : md[n] = "whole" /\ ~Unwanted(v, n)
Ends    == <>[]Settled
Created == <>(~b.new)

\* Reachability checks: TLC must find these violated.
NeverMoved    == \E v \in Vols : \A n \in isr[v] : n <= R * Cardinality(Vols)
NeverThird    == \A v \in Vols : Cardinality(isr[v]) < R + 2
=============================================================================
