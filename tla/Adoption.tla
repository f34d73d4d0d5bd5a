------------------------------ MODULE Adoption ------------------------------
(* One shard moves between stores, reuses replica slots, and then metad is restored from a backup of any age (rules  *)
(* T2 and T18 to T23). Each slice has a store of its own. A slice that leaves may survive, as on a removed store.     *)
EXTENDS Naturals, FiniteSets
CONSTANTS MaxSlices, MaxSeq,
          FPlan,    \* no verification begins before the inventories were read
          FExact,   \* a slot is given only to the slice with the newest stamp
          FApprove  \* metad accepts only a verification that the plan has approved

Slots == 0..1
Slices == 1..MaxSlices
VARIABLES record,   \* metad: the version, and the in-sync slice of each slot or 0
          backup, phase, created, disks, slot, stamp,
          current,  \* the slices that have the last write
          lost,     \* the slices whose stores were declared lost; they may still open at any time
          approved  \* the newest version and the members that a verification may find
vars == <<record, backup, phase, created, disks, slot, stamp, current, lost, approved>>

Members(r) == {r.at[p] : p \in Slots} \ {0}
StampOf(r) == [seq |-> r.seq, isr |-> {p \in Slots : r.at[p] # 0}]
Newest(S) == LET all == {stamp[s] : s \in S} \cup {StampOf(record)}
             IN CHOOSE n \in all : \A other \in all : other.seq <= n.seq
Change(p, s) == record.seq < MaxSeq /\ record' = [seq |-> record.seq + 1, at |-> [record.at EXCEPT ![p] = s]]
IsStamped == \A s \in Members(record) : stamp[s] = StampOf(record)

Init == /\ record = [seq |-> 1, at |-> [p \in Slots |-> IF p = 0 THEN 1 ELSE 0]]
        /\ backup = record /\ phase = "live" /\ created = 1 /\ disks = {1} /\ current = {1}
        /\ slot = [s \in Slices |-> 0] /\ stamp = [s \in Slices |-> StampOf(record)]
        /\ lost = {} /\ approved = [seq |-> MaxSeq, members |-> Slices]

Join(p) == /\ IsStamped /\ record.at[p] = 0 /\ created < MaxSlices /\ created' = created + 1
           /\ Change(p, created') /\ disks' = disks \cup {created'} /\ current' = current \cup {created'}
           /\ slot' = [slot EXCEPT ![created'] = p] /\ stamp' = [stamp EXCEPT ![created'] = StampOf(record)]
           /\ UNCHANGED backup
Leave(p) == /\ IsStamped /\ Cardinality(Members(record)) > 1 /\ Change(p, 0)
            /\ disks' \in {disks, disks \ {record.at[p]}} /\ UNCHANGED <<backup, created, slot, stamp, current>>
Stamp(s) == stamp' = [stamp EXCEPT ![s] = StampOf(record)] /\ UNCHANGED <<record, backup, created, disks, slot, current>>
Write == IsStamped /\ current' = Members(record) /\ UNCHANGED <<record, backup, created, disks, slot, stamp>>
Backup == backup' = record /\ UNCHANGED <<record, created, disks, slot, stamp, current>>

Restore == /\ phase = "live" /\ record' = backup /\ UNCHANGED <<lost, approved>>
           /\ phase' = IF FPlan THEN "restored" ELSE "planned"

\* R is the set of the slices that have been reported.
Plan(R) ==
  LET n == Newest(R)
      In(p) == {s \in R : slot[s] = p}
      IsProven(p) == record.at[p] \in R /\ (stamp[record.at[p]].seq + 1 >= n.seq \/ record.seq + 1 >= n.seq)
      Fits(p, s) == s \in In(p) /\ (stamp[s] = n \/ (record.at[p] = s /\ IsProven(p)) \/ ~FExact)
      Proven == {p \in n.isr : IsProven(p)}
      Keep == UNCHANGED record /\ approved' = [seq |-> n.seq, members |-> {record.at[p] : p \in Proven}]
  IN /\ phase = "restored" /\ phase' = "planned"
     /\ \/ Proven = n.isr /\ Keep /\ UNCHANGED lost
        \* The operator declares the silent stores lost. That may lose writes by itself if it hides the newest stamp.
        \/ /\ Proven # n.isr /\ (\A p \in n.isr \ Proven : In(p) = {})
           /\ Newest(R \cap Members(record)) = Newest(disks)
           /\ Keep /\ lost' = disks \ R
        \/ /\ Proven # n.isr /\ R = disks /\ UNCHANGED lost
           /\ \E at \in [Slots -> 0..MaxSlices] :
                /\ \A p \in Slots : IF p \in n.isr THEN Fits(p, at[p]) ELSE at[p] = 0
                /\ record' = [seq |-> n.seq, at |-> at]
                /\ approved' = [seq |-> n.seq, members |-> {at[p] : p \in n.isr}]

\* The first holder reads the stamps of the recorded slices in O, and knows them only by their slots.
\* A slice that was declared lost is not required, but counts if it answers.
Verify(O) ==
  LET n == Newest(O)
      found == [seq |-> n.seq, at |-> [p \in Slots |-> IF p \in n.isr /\ record.at[p] \in O THEN record.at[p] ELSE 0]]
  IN /\ phase = "planned" /\ phase' = "verified" /\ UNCHANGED <<lost, approved>>
     /\ \A p \in n.isr : record.at[p] \in O \cup lost
     /\ Members(found) # {}
     /\ FApprove => (n.seq <= approved.seq /\ Members(found) \subseteq approved.members)
     /\ record' = found

Next == \/ /\ phase = "live" /\ UNCHANGED <<phase, lost, approved>>
           /\ Write \/ Backup \/ (\E p \in Slots : Join(p) \/ Leave(p)) \/ (\E s \in Members(record) : Stamp(s))
        \/ /\ UNCHANGED <<backup, created, disks, slot, stamp, current>>
           /\ Restore \/ (\E R \in SUBSET disks : Plan(R)) \/ (\E O \in SUBSET (disks \cap Members(record)) : Verify(O))
        \/ UNCHANGED vars
Spec == Init /\ [][Next]_vars

CurrentOK == phase = "verified" => Members(record) \subseteq current
\* Its violation shows that a slice in a reused slot can be adopted and verified.
NeverReused == phase = "verified" => \A p \in Slots : backup.at[p] = 0 \/ record.at[p] \in {0, backup.at[p]}
=============================================================================
