------------------------- MODULE MetadShardDispatcher -------------------------
(***************************************************************************)
(* Volumes that move from store to store: what metad records, what its      *)
(* leader decides, and what the stores and the holder of a volume do.       *)
(*                                                                          *)
(* What it shows.  No move takes an in-sync copy away (KeepsR).  A slice    *)
(* that was made for a newcomer never passes for a whole one (ReadsWhole).  *)
(* Beside each in-sync slice of a clone there is the one that it looks      *)
(* through to (ParentThere).  A store that is to be empty is empty in the   *)
(* end, whatever else is wanted meanwhile, and although the moves of other  *)
(* volumes are stalled (Ends).  A new volume becomes ready although one of  *)
(* its stores dies (Created).                                               *)
(*                                                                          *)
(* Abstractions.  Each volume has one part for each position, and each      *)
(* shard has a copy in all of them.  What a resilver is, ReplicatedShard    *)
(* and ResilverRecovery say; here it is one step.  There is always room.    *)
(* Who has a volume has one request at metad at a time, and may hear of     *)
(* other seats while it waits.  TraceDispatcher follows runs of the code.   *)
(*                                                                          *)
(*   here                 code                                              *)
(*   Place, Tell          control/state/src/placement/moves.rs (when),      *)
(*                        apply/reseat.rs  Step::move_slice (whether)       *)
(*   Ended                apply/reseat.rs  Step::end_moves                  *)
(*   PlaceAgain,          apply/creation.rs                                 *)
(*   StartWithout, Ready                                                    *)
(*   Commit               apply/attach.rs  Step::set_isr                    *)
(*   Make, Gone           control/state/src/desire.rs,                       *)
(*                        store/src/core/lineage.rs                         *)
(*   Fill, Ask            volume/src/core/seats.rs, repair/                 *)
(***************************************************************************)
EXTENDS Integers, Sequences, FiniteSets, TLC

CONSTANTS
  Stores,        \* numbers; the volume begins on the first R
  R,             \* positions, each with a copy
  Vols,          \* "v", and either its clone "c" or an unrelated volume "w"
  Stalled,       \* volumes whose holder copies nothing
  Slots,         \* moves that may run at a time
  Creating,      \* "v" begins without slices, and one store may die before it is ready
  MaxSlices,     \* that are ever made
  MaxDrain,      \* wishes that a store be empty
  MaxBack,       \* ... that are taken back
  MaxLose,       \* disks that are lost and come back blank
  FNeeded,       \* nobody leaves before others have what it has
  FBorn,         \* a newcomer's slice is made incomplete
  FFamily,       \* what a clone looks through to comes first and leaves last
  FNamed,        \* a store that comes again is called something else, so that requests mean slices
  FUnseated,     \* who asks for a store that has no seat any more hears of it, and gives up
  FProgress,     \* only moves that make progress occupy a slot
  FPlaceAgain    \* a new volume does not wait for a dead store

VARIABLES
  sl,     \* slices that metad knows or knew, by NSID: volume, store, position, "seat" "drop" "gone"
  isr,    \* of each volume, the slices that are in sync
  lv,     \* those that are to leave
  want,   \* stores that are to be empty
  md,     \* slices on the medium: "none" "part" "stale" "whole", and "blank": part, and says whole
  hold,   \* of each volume, what its holder has for the in-sync set
  rq,     \* the one that it asks for; {}: none
  b       \* budgets; whether "v" is still new, and the stores that died meanwhile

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
  /\ b    = [drain |-> 0, back |-> 0, lose |-> 0, new |-> Creating, dead |-> {}]

-----------------------------------------------------------------------------
Seats(S, v)      == {n \in DOMAIN S : S[n].v = v /\ S[n].st = "seat"}
Beside(S, n, m)  == m # n /\ S[m].p = S[n].p
\* Slices of a clone beside what they look through to.
ClonesOn(S, v, s) == IF v = "v" /\ "c" \in Vols THEN {n \in Seats(S, "c") : S[n].s = s} ELSE {}

\* Who has the place of n, or is to have it.
Heirs(v, n) == {m \in Seats(sl, v) \ lv[v] : Beside(sl, n, m)}

\* Seats that are free once I is in sync and L is to leave.
Free(S, v, I, L) ==
  {n \in Seats(S, v) \ I :
     /\ \E m \in I \ L : Beside(S, n, m)
     /\ n \in L \/ (ClonesOn(S, v, S[n].s) = {} /\ \E m \in I : Beside(S, n, m) /\ m > n)}

Drop(S, N) == [n \in DOMAIN S |-> IF n \in N THEN [S[n] EXCEPT !.st = "drop"] ELSE S[n]]

\* What metad records of a volume, once whoever has left has no seat any more.  What a clone looks through
\* to may have waited for that.
Ended(S, v, I, L) ==
  LET free  == Free(S, v, I, L)
      left  == Drop(S, free)
      below == IF v = "c" THEN Free(left, "v", isr["v"], lv["v"]) ELSE {} IN
  /\ sl'  = Drop(left, below)
  /\ isr' = [isr EXCEPT ![v] = I]
  /\ lv'  = [o \in Vols |-> IF o = v THEN L \ free ELSE lv[o] \ below]

-----------------------------------------------------------------------------
(* The leader *)

\* A clone is leaving the store of n for one that it is not in sync on, and that is to be empty: both go to a
\* third one, also if the store of n may keep what it has by now.
Deserted(v, n) ==
  \E c \in ClonesOn(sl, v, sl[n].s) :
    c \in lv["c"] /\ \E h \in Heirs("c", c) \ isr["c"] : sl[h].s \in want

\* The volume is being copied to a store, as far as the leader can tell.
HasSlot(v) ==
  /\ FProgress => v \notin Stalled
  /\ \E n \in Seats(sl, v) \ isr[v] : \E m \in isr[v] : Beside(sl, n, m)

\* A store gets the place of n beside it; one that was to have it, and cannot be had, gives it up, with
\* clones that had followed.  If they have nothing else it stays until they have gone on.
Place(v, n, t) ==
  LET heirs == Heirs(v, n)
      last  == {h \in heirs : \A o \in heirs : o <= h}
      with  == UNION {ClonesOn(sl, v, sl[h].s) : h \in last}
      gone  == IF \A c \in with : c \notin isr["c"] /\ Heirs("c", c) # {} THEN last \cup with ELSE {} IN
  /\ n \in Seats(sl, v) \ lv[v] /\ heirs \cap isr[v] = {}
  /\ sl[n].s \in want \/ Deserted(v, n)
  /\ ~b.new /\ Cardinality({o \in Vols \ {v} : HasSlot(o)}) < Slots
  /\ \A h \in last : sl[h].s \in want
  /\ t \notin want
  /\ \A m \in Seats(sl, v) \ lv[v] : sl[m].s # t
  /\ v = "c" /\ FFamily => \E m \in isr["v"] \ lv["v"] : sl[m].s = t /\ sl[m].p = sl[n].p
  /\ Len(sl) < MaxSlices
  /\ sl' = Append(Drop(sl, gone), [v |-> v, s |-> t, p |-> sl[n].p, st |-> "seat"])
  /\ md' = Append(md, "none")
  /\ lv' = [o \in Vols |-> lv[o] \ gone]
  /\ UNCHANGED <<isr, want, rq, b, hold>>

\* Who has an heir that is in sync is told to leave.
Tell(v, n) ==
  LET heirs == IF FNeeded THEN Heirs(v, n) \cap isr[v] ELSE Heirs(v, n) IN
  /\ n \in Seats(sl, v) \ lv[v] /\ heirs # {}
  /\ sl[n].s \in want \/ \E h \in heirs : sl[h].s \notin want
  /\ FFamily => ClonesOn(sl, v, sl[n].s) = {}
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

\* A slice that is not in sync, for who takes what has the same name for the same.
Out(v, n) == n \in Seats(sl, v) /\ \A m \in hold[v] : IF FNamed THEN m # n ELSE sl[m].s # sl[n].s

\* A slice gets what it lacks.  A clone's is read through to the one beside it.
Fill(v, n) ==
  /\ Works(v) /\ Out(v, n) /\ md[n] \in {"part", "stale"} /\ \E m \in hold[v] : md[m] = "whole"
  /\ md' = [md EXCEPT ![n] = "whole"]
  /\ UNCHANGED <<sl, isr, lv, want, rq, b, hold>>

\* Each position has somebody who stays.
Spared(v) == {sl[m].p : m \in {m \in hold[v] \ lv[v] : md[m] = "whole"}} = Pos

MayAsk(v, new) ==
  \/ \E n \in DOMAIN sl : Out(v, n) /\ new = hold[v] \cup {n} /\ md[n] \in {"whole", "blank"}
  \/ \E n \in hold[v] : /\ new = hold[v] \ {n} /\ \E m \in new : md[m] = "whole"
                        /\ md[n] # "whole" \/ (n \in lv[v] /\ (FNeeded => Spared(v)))
Ask(v, new) ==
  /\ Works(v) /\ rq[v] = {} /\ MayAsk(v, new)
  /\ rq' = [rq EXCEPT ![v] = new]
  /\ UNCHANGED <<sl, isr, lv, want, md, b, hold>>

\* What metad takes the request for.
Meant(v)  == {n \in Seats(sl, v) : \E m \in rq[v] : IF FNamed THEN m = n ELSE sl[m].s = sl[n].s}
Seated(v) == Cardinality(Meant(v)) = Cardinality(rq[v])

\* metad records it; what was removed misses writes from now on.
Commit(v) ==
  LET new == Meant(v) IN
  /\ rq[v] # {} /\ Seated(v)
  /\ Ended(sl, v, new, lv[v])
  /\ md' = [n \in DOMAIN md |-> IF n \in isr[v] \ new /\ md[n] = "whole" THEN "stale" ELSE md[n]]
  /\ hold' = [hold EXCEPT ![v] = rq[v]] /\ rq' = [rq EXCEPT ![v] = {}]
  /\ UNCHANGED <<want, b>>

GiveUp(v) ==
  /\ FUnseated /\ ~Seated(v)
  /\ rq' = [rq EXCEPT ![v] = {}]
  /\ UNCHANGED <<sl, isr, lv, want, md, hold, b>>

\* Somebody else has the volume, and what was asked for comes too late.
Take(v) ==
  /\ rq' = [rq EXCEPT ![v] = {}] /\ hold' = [hold EXCEPT ![v] = isr[v]]
  /\ UNCHANGED <<sl, isr, lv, want, md, b>>

-----------------------------------------------------------------------------
(* Stores *)

\* A clone's slice only where what it looks through to is whole.
Make(n) ==
  /\ n \in DOMAIN sl /\ sl[n].st = "seat" /\ md[n] = "none" /\ sl[n].s \notin b.dead
  /\ sl[n].v = "c" /\ FFamily => \E m \in Seats(sl, "v") : sl[m].s = sl[n].s /\ md[m] \in {"whole", "stale"}
  /\ md' = [md EXCEPT ![n] = IF b.new /\ n \in isr["v"] THEN "whole" ELSE IF FBorn THEN "part" ELSE "blank"]
  /\ UNCHANGED <<sl, isr, lv, want, rq, b, hold>>

Gone(n) ==
  /\ n \in DOMAIN sl /\ sl[n].st = "drop"
  /\ sl' = [sl EXCEPT ![n].st = "gone"] /\ md' = [md EXCEPT ![n] = "none"]
  /\ UNCHANGED <<isr, lv, want, rq, b, hold>>

\* A disk is lost, and was not the last that had something.
Lose(s) ==
  /\ b.lose < MaxLose /\ \A v \in Vols : \E m \in isr[v] : sl[m].s # s /\ md[m] = "whole"
  /\ \E n \in DOMAIN md : sl[n].s = s /\ md[n] # "none"
  /\ md' = [n \in DOMAIN md |-> IF sl[n].s = s THEN "none" ELSE md[n]]
  /\ b' = [b EXCEPT !.lose = @ + 1]
  /\ UNCHANGED <<sl, isr, lv, want, rq, hold>>

-----------------------------------------------------------------------------
(* Wishes *)

Drain(s) ==
  /\ s \notin want /\ b.drain < MaxDrain
  /\ want' = want \cup {s} /\ b' = [b EXCEPT !.drain = @ + 1]
  /\ UNCHANGED <<sl, isr, lv, md, rq, hold>>

Undrain(s) ==
  /\ s \in want /\ b.back < MaxBack
  /\ want' = want \ {s} /\ b' = [b EXCEPT !.back = @ + 1]
  /\ UNCHANGED <<sl, isr, lv, md, rq, hold>>

GoesOn ==
  \/ \E v \in Vols : \/ \E n \in DOMAIN sl : Fill(v, n) \/ Tell(v, n) \/ \E t \in Stores : Place(v, n, t)
                     \/ \E n \in DOMAIN sl : Ask(v, hold[v] \cup {n}) \/ Ask(v, hold[v] \ {n})
                     \/ Commit(v) \/ GiveUp(v)
  \/ \E n \in DOMAIN sl : Make(n) \/ Gone(n)
  \/ b.new /\ (Ready \/ \E n \in DOMAIN sl : StartWithout(n) \/ \E t \in Stores : PlaceAgain(n, t))

Wishes == \E s \in Stores : Lose(s) \/ Drain(s) \/ Undrain(s) \/ Die(s)
Next   == GoesOn \/ Wishes \/ \E v \in Vols : Take(v)

Spec == Init /\ [][Next]_vars
\* Nothing ends if somebody else takes the volume before each answer: at some time that is over.
FairSpec == Spec /\ WF_vars(GoesOn) /\ <>[][GoesOn \/ Wishes]_vars

-----------------------------------------------------------------------------
Whole(v)    == {n \in isr[v] : md[n] = "whole"}
KeepsR      == b.new \/ \A v \in Vols : Cardinality({sl[n].p : n \in Whole(v)}) >= R - b.lose - Cardinality(b.dead)
ReadsWhole  == \A v \in Vols : \A n \in isr[v] : md[n] # "blank"
ParentThere == "c" \in Vols =>
  \A n \in Whole("c") : \E m \in Seats(sl, "v") : sl[m].s = sl[n].s /\ md[m] \in {"whole", "stale"}

Settled == \A v \in Vols \ Stalled :
             /\ lv[v] = {} /\ isr[v] = Seats(sl, v) /\ Cardinality(isr[v]) = R
             /\ \A n \in isr[v] : md[n] = "whole" /\ sl[n].s \notin want
Ends    == <>[]Settled
Created == <>(~b.new)

\* Broken on purpose.
NeverMoved    == \E v \in Vols : \A n \in isr[v] : n <= R * Cardinality(Vols)
NeverDeserted == \A n \in Seats(sl, "v") : sl[n].s \in want \/ \A t \in Stores : ~ENABLED Place("v", n, t)
=============================================================================
