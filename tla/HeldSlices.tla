---------------------------- MODULE HeldSlices ----------------------------
(* The slices of one volume after reverts of their stores and restores of metad (rules B20 to B26).

   Each shard is on two neighbours in a ring of three stores, so a slice can be the last copy of only some of its
   shards. A revert is detected when it happens. Stamps are left to Adoption.tla: the stores reveal the true in-sync
   set, and a restore forgets only what metad knew of the reverts. *)
EXTENDS Naturals, FiniteSets

CONSTANTS MaxReverts, MaxRestores,
          FFlag,     \* a store does not serve a held slice, so it is no witness in a verification
          FAnswer,   \* a slice is discarded only while another copy answers
          FBlank,    \* a blank slice is never kept
          FConsent,  \* an image that shares a shard with another member needs the operator
          FPartial   \* the operator can keep such an image

Stores == 0..2
Shards == {{s, (s + 1) % 3} : s \in Stores}   \* a shard is the set of its stores

VARIABLES data,      \* "new", "old" or "none"
          flagged,   \* the slices that their stores hold
          dead,      \* the stores that never answer again
          isr, verified,
          held,      \* the slices that metad knows to be held
          reported,  \* the operator has been told of old data
          accepted,  \* the operator has run accept-reverted
          destroyed, \* a discard has removed the last readable copy of a shard
          reverts, restores
vars == <<data, flagged, dead, isr, verified, held, reported, accepted, destroyed, reverts, restores>>

Init == /\ data = [s \in Stores |-> "new"] /\ flagged = {} /\ held = {} /\ isr = Stores /\ verified = TRUE
        /\ dead \in {{}, {0}}
        /\ reported = FALSE /\ accepted = FALSE /\ destroyed = FALSE /\ reverts = 0 /\ restores = 0

Intact == isr \ held
Covered(s, by) == \A h \in Shards : s \in h => h \cap (by \ {s}) # {}
Answering == (Stores \ dead) \ (IF FFlag THEN flagged ELSE {})
Served == IF verified THEN Intact \cap Answering ELSE {}
\* After a restore, the inventories of all stores tell metad which slices are held.
Informed == verified \/ (dead = {} /\ flagged \subseteq held)

Revert(s) == /\ reverts < MaxReverts /\ reverts' = reverts + 1
             /\ \E d \in {"old", "none"} : data' = [data EXCEPT ![s] = d]
             /\ flagged' = flagged \cup {s} /\ held' = held \cup {s}
             /\ UNCHANGED <<dead, isr, verified, reported, accepted, destroyed, restores>>

Restore == /\ restores < MaxRestores /\ restores' = restores + 1 /\ verified' = FALSE /\ held' = {}
           /\ UNCHANGED <<data, flagged, dead, isr, reported, accepted, destroyed, reverts>>

Report(s) == /\ s \in flagged \ held /\ held' = held \cup {s}
             /\ UNCHANGED <<data, flagged, dead, isr, verified, reported, accepted, destroyed, reverts, restores>>

LeaveOut(s) == /\ ~verified /\ Informed /\ s \in held \cap isr /\ Covered(s, Intact) /\ isr' = isr \ {s}
               /\ UNCHANGED <<data, flagged, dead, verified, held, reported, accepted, destroyed, reverts, restores>>

Verify == /\ ~verified /\ isr \subseteq Answering /\ \A s \in isr : data[s] # "none"
          /\ verified' = TRUE
          /\ UNCHANGED <<data, flagged, dead, isr, held, reported, accepted, destroyed, reverts, restores>>

Discard(s) == /\ verified /\ s \in held /\ Covered(s, IF FAnswer THEN Intact \ dead ELSE Intact)
              /\ destroyed' = (destroyed \/ (data[s] # "none" /\ ~Covered(s, {t \in Stores \ dead : data[t] # "none"})))
              /\ data' = [data EXCEPT ![s] = "none"]
              /\ flagged' = flagged \ {s} /\ held' = held \ {s} /\ isr' = isr \ {s}
              /\ UNCHANGED <<dead, verified, reported, accepted, reverts, restores>>

Images == {s \in held \cap isr : data[s] # "none" \/ ~FBlank}
\* The sets of images that cover what all images cover, and of which none is redundant.
Choices == {K \in SUBSET Images : /\ K # {}
                                  /\ \A s \in Images : Covered(s, Intact \cup K) <=> s \notin K}
Overlaps(K) == \E h \in Shards : h \cap K # {} /\ Cardinality(h \cap (Intact \cup K)) > 1

Keep == \E K \in Choices :
          /\ Informed /\ (Overlaps(K) /\ FConsent => accepted)
          /\ flagged' = flagged \ K /\ held' = held \ K /\ reported' = TRUE
          /\ UNCHANGED <<data, dead, isr, verified, accepted, destroyed, reverts, restores>>

Accept == /\ FPartial /\ \E K \in Choices : Overlaps(K)
          /\ accepted' = TRUE
          /\ UNCHANGED <<data, flagged, dead, isr, verified, held, reported, destroyed, reverts, restores>>

Resilver(s) == /\ s \notin isr \cup flagged /\ Covered(s, {t \in Served : data[t] # "none"})
               /\ data' = [data EXCEPT ![s] = IF \E t \in Served : data[t] = "old" THEN "old" ELSE "new"]
               /\ isr' = isr \cup {s}
               /\ UNCHANGED <<flagged, dead, verified, held, reported, accepted, destroyed, reverts, restores>>

Repair == Verify \/ Keep \/ Accept \/ \E s \in Stores \ dead : Report(s) \/ LeaveOut(s) \/ Discard(s) \/ Resilver(s)
Next == Repair \/ Restore \/ (\E s \in Stores \ dead : Revert(s)) \/ UNCHANGED vars
Spec == Init /\ [][Next]_vars

\* No old data is served unreported.
ReportOK == (\E s \in Served : data[s] = "old") => reported
\* Old data competes with newer data only if the operator has accepted that.
MixOK == reported /\ (\E s, t \in Served : data[s] = "old" /\ data[t] = "new") => accepted
DiscardOK == ~destroyed
\* If all stores answer and every shard has a member with data, the repairs end with a fully replicated volume.
StuckOK == (dead = {} /\ ~ENABLED <<Repair>>_vars /\ \A h \in Shards : \E s \in h \cap isr : data[s] # "none")
             => Served = Stores
=============================================================================
