--------------------------- MODULE OffloadedSlice ---------------------------
(****************************************************************************)
(* One extent of a slice of an S3 replica. The slice keeps only the         *)
(* generations after its offloaded snapshot, and reads the rest from        *)
(* backups. The host writes and discards, snapshots are taken, backed up    *)
(* and deleted, the store merges and frees cells, the gateway pins and      *)
(* offloads, and a sweep deletes backups. The gateway may crash or be lost, *)
(* and metad may be restored with an old backup address.                    *)
(*                                                                          *)
(* What it shows. Every generation that may be read returns its own content *)
(* (ReadOK), and every backup that the slice reads from exists (BackupsOK). *)
(*                                                                          *)
(* Abstractions. A change of the map is durable at once; MergeForward has   *)
(* the journal, the checkpoints and the physical extents. A snapshot is     *)
(* complete at once. A backup is made in one step and equals its snapshot.  *)
(* A pin is atomic. A resilver copies one generation per step. A restored   *)
(* metad forgets backups, but no generations.                               *)
(*                                                                          *)
(*   here                   code                                            *)
(*   Lookup                 server/store/src/core/offload.rs, offloaded_blocks     *)
(*   Put                    write.rs target, zero.rs present_pieces         *)
(*   MayOffload, Offloaded  check_offload, Generations::offload             *)
(*   MayDrop                generations.rs check_change                     *)
(*   StartMerge, EndMerge   merge.rs, merge_backward.rs                     *)
(*   Free                   offload_reclaim.rs                              *)
(*   Pin, Offload, Unpin    server/core/src/offload.rs                      *)
(*   Fetch                  backup/src/s3_replica                           *)
(****************************************************************************)
EXTENDS Integers, FiniteSets, TLC

CONSTANTS
  Blocks,
  MaxGen,      \* the newest head
  MaxWrites,   \* writes and discards
  MaxCrash,    \* crashes of the gateway
  MaxLoss,     \* replacements of the gateway
  MaxRestore,  \* restores of metad
  Sweeps,      \* whether backups are deleted and fetched into the cache
  FDeleted,    \* a slice refuses to offload a snapshot that it has deleted
  FKeep,       \* a slice keeps its offloaded snapshot until the next offload
  FHide,       \* an offload hides the older cells at once
  FCache,      \* the cache is keyed by backup
  FZero,       \* a discard is recorded even where the slice has no data
  FPin,        \* the sweep keeps pinned backups
  FGrow        \* the offloaded snapshot only advances

VARIABLES
  vol,  \* the volume: its head, its snapshots, and what each generation wrote
  sl,   \* the slice: its head, snapshots, offloaded snapshot and cells, and whether it is in sync
  mg,   \* the merge in progress
  bk,   \* the bucket: the backups, their lists and pins, and the newest backup that metad knows
  gw,   \* the gateway's memory: the offload that it has prepared, and the cached backup
  used  \* budgets

vars == <<vol, sl, mg, bk, gw, used>>

Gens    == 1..MaxGen
Absent  == -1
Zero    == 0
Empty   == [b \in Blocks |-> Absent]
NoMerge == <<0, 0>>
Idle    == [to |-> 0, list |-> {}, cache |-> 0]
NewSlice == [head |-> 1, snaps |-> {}, off |-> 0, cell |-> [j \in Gens |-> Empty], sync |-> FALSE]

Max(S) == CHOOSE x \in S : \A y \in S : y <= x
Min(a, b) == IF a < b THEN a ELSE b

\* The volume has one snapshot with a backup, and its S3 slice has just been created.
Init ==
  /\ vol = [head |-> 2, snaps |-> {1}, wrote |-> [j \in Gens |-> IF j = 1 THEN [b \in Blocks |-> 1] ELSE Empty]]
  /\ sl = NewSlice /\ mg = NoMerge /\ gw = Idle
  /\ bk = [has |-> {1}, list |-> [j \in Gens |-> IF j = 1 THEN {1} ELSE {}], pins |-> {}, newest |-> 1]
  /\ used = [writes |-> 0, crash |-> 0, loss |-> 0, restore |-> 0]

-----------------------------------------------------------------------------
(* Reads *)

Newest(cells, gens, b) ==
  LET known == {j \in gens : cells[j][b] # Absent} IN IF known = {} THEN Absent ELSE cells[Max(known)][b]

\* What a generation of the volume contains, and therefore its backup.
Content(j, b) == Newest(vol.wrote, 1..j, b)

FirstVisible(s) == IF FHide THEN s.off + 1 ELSE 1
Local(s, j, b)  == Newest(s.cell, FirstVisible(s)..j, b)

\* The store's answer: a value, or the snapshot whose backup has the block.
Lookup(j, b) == IF Local(sl, j, b) # Absent THEN <<Local(sl, j, b), 0>> ELSE <<Absent, Min(j, sl.off)>>

Read(j, b) ==
  LET answer == Lookup(j, b) IN
  IF answer[1] # Absent THEN answer[1]
  ELSE Content(IF ~FCache /\ gw.cache # 0 THEN gw.cache ELSE answer[2], b)

InBucket == {j \in sl.snaps : j <= sl.off}

-----------------------------------------------------------------------------
(* The host *)

\* A generation owns the cells of the deleted generations before it.
Owned(s, j) == (Max({k \in s.snaps : k < j} \cup {0}) + 1)..j

\* The head overwrites the newest cell that it owns in place.
Put(s, b, v) ==
  LET own    == {j \in Owned(s, s.head) : s.cell[j] # Empty}
      target == IF own = {} THEN s.head ELSE Max(own)
  IN IF v = Zero /\ ~FZero /\ Local(s, s.head, b) <= Zero THEN s ELSE [s EXCEPT !.cell[target][b] = v]

Begun(s) == [s EXCEPT !.head = @ + 1, !.snaps = @ \cup {s.head}]

Write(b, v) ==
  /\ used.writes < MaxWrites /\ mg = NoMerge
  /\ used' = [used EXCEPT !.writes = @ + 1]
  /\ vol' = [vol EXCEPT !.wrote[vol.head][b] = v]
  /\ sl' = IF sl.sync THEN Put(sl, b, v) ELSE sl
  /\ UNCHANGED <<mg, bk, gw>>

Snapshot ==
  /\ vol.head < MaxGen
  /\ vol' = Begun(vol)
  /\ sl' = IF sl.sync THEN Begun(sl) ELSE sl
  /\ UNCHANGED <<mg, bk, gw, used>>

Delete(j) ==
  /\ j \in vol.snaps
  /\ vol' = [vol EXCEPT !.snaps = @ \ {j}]
  /\ UNCHANGED <<sl, mg, bk, gw, used>>

RECURSIVE PutAll(_, _)
PutAll(s, blocks) ==
  IF blocks = {} THEN s
  ELSE LET b == Max(blocks) IN PutAll(Put(s, b, vol.wrote[s.head][b]), blocks \ {b})

\* The resilver copies the generation that is the slice's head. It cannot open a slice before its first offload.
Resilver ==
  /\ ~sl.sync /\ sl.off > 0 /\ mg = NoMerge
  /\ LET copied == PutAll(sl, {b \in Blocks : vol.wrote[sl.head][b] # Absent})
     IN sl' = IF sl.head < vol.head THEN Begun(copied) ELSE [copied EXCEPT !.sync = TRUE]
  /\ UNCHANGED <<vol, mg, bk, gw, used>>

-----------------------------------------------------------------------------
(* The store *)

MayDrop(j) == FKeep => j # sl.off

Drop(j) ==
  /\ j \in sl.snaps \ vol.snaps /\ MayDrop(j)
  /\ sl' = [sl EXCEPT !.snaps = @ \ {j}]
  /\ UNCHANGED <<vol, mg, bk, gw, used>>

Overlay(newer, older) == [b \in Blocks |-> IF newer[b] = Absent THEN older[b] ELSE newer[b]]

\* A forward merge first copies what the newer cell lacks. A backward merge first zeroes what it hides.
StartMerge(o, n, forward) ==
  /\ mg = NoMerge /\ o < n /\ n > sl.off
  /\ sl.cell[o] # Empty /\ sl.cell[n] # Empty
  /\ sl.snaps \cap o..(n - 1) = {} /\ \A j \in (o + 1)..(n - 1) : sl.cell[j] = Empty
  /\ mg' = <<o, n>>
  /\ sl' = IF forward THEN [sl EXCEPT !.cell[n] = Overlay(@, sl.cell[o])]
           ELSE [sl EXCEPT !.cell[o] = [b \in Blocks |-> IF @[b] > Zero /\ sl.cell[n][b] > Zero THEN Zero ELSE @[b]]]
  /\ UNCHANGED <<vol, bk, gw, used>>

\* An offload may have hidden both cells since the merge began.
EndMerge ==
  /\ mg # NoMerge /\ mg' = NoMerge
  /\ sl' = [sl EXCEPT !.cell[mg[2]] = Overlay(@, sl.cell[mg[1]]), !.cell[mg[1]] = Empty]
  /\ UNCHANGED <<vol, bk, gw, used>>

Merge == EndMerge \/ \E o, n \in Gens, forward \in BOOLEAN : StartMerge(o, n, forward)

Free ==
  /\ mg = NoMerge /\ \E j \in 1..sl.off : sl.cell[j] # Empty
  /\ sl' = [sl EXCEPT !.cell = [j \in Gens |-> IF j <= sl.off THEN Empty ELSE @[j]]]
  /\ UNCHANGED <<vol, mg, bk, gw, used>>

MayOffload(j) ==
  /\ FGrow => j >= sl.off
  /\ FDeleted => j \in sl.snaps \/ sl.head <= j

Offloaded(j, list) ==
  [sl EXCEPT !.off = j, !.snaps = list \cup {k \in @ : k > j}, !.head = Max({@, j + 1})]

-----------------------------------------------------------------------------
(* Backups and the gateway *)

\* Backs up the newest snapshot, and every older one that has no backup.
Backup ==
  LET j == vol.head - 1 IN
  /\ j \in vol.snaps /\ bk.list[j] = {}
  /\ bk' = [bk EXCEPT !.has = @ \cup vol.snaps, !.list[j] = vol.snaps, !.newest = j]
  /\ UNCHANGED <<vol, sl, mg, gw, used>>

\* Like `prune --keep 1` of a release that knows nothing about S3 replicas.
Sweep(j) ==
  /\ Sweeps /\ j \in bk.has /\ j < Max(bk.has) /\ (FPin => j \notin bk.pins)
  /\ bk' = [bk EXCEPT !.has = @ \ {j}]
  /\ UNCHANGED <<vol, sl, mg, gw, used>>

Pin ==
  LET j    == bk.newest
      list == (bk.list[j] \cap vol.snaps) \cup {j}
  IN /\ gw.to = 0 /\ j # sl.off /\ list \subseteq bk.has
     /\ bk' = [bk EXCEPT !.pins = @ \cup list]
     /\ gw' = [gw EXCEPT !.to = j, !.list = list]
     /\ UNCHANGED <<vol, sl, mg, used>>

Offload ==
  /\ gw.to # 0
  /\ sl' = IF MayOffload(gw.to) THEN Offloaded(gw.to, gw.list) ELSE sl
  /\ gw' = [gw EXCEPT !.to = 0, !.list = {}]
  /\ UNCHANGED <<vol, mg, bk, used>>

Unpin ==
  /\ gw.to = 0 /\ ~(bk.pins \subseteq InBucket)
  /\ bk' = [bk EXCEPT !.pins = @ \cap InBucket]
  /\ UNCHANGED <<vol, sl, mg, gw, used>>

Fetch ==
  /\ Sweeps /\ sl.off \in bk.has /\ gw.cache # sl.off
  /\ gw' = [gw EXCEPT !.cache = sl.off]
  /\ UNCHANGED <<vol, sl, mg, bk, used>>

-----------------------------------------------------------------------------
(* Faults *)

Crash ==
  /\ used.crash < MaxCrash /\ used' = [used EXCEPT !.crash = @ + 1]
  /\ sl' = [sl EXCEPT !.sync = FALSE] /\ mg' = NoMerge /\ gw' = Idle
  /\ UNCHANGED <<vol, bk>>

\* A backup run removes the pins of the lost slice.
LoseGateway ==
  /\ used.loss < MaxLoss /\ used' = [used EXCEPT !.loss = @ + 1]
  /\ sl' = NewSlice /\ mg' = NoMerge /\ gw' = Idle /\ bk' = [bk EXCEPT !.pins = {}]
  /\ UNCHANGED vol

RestoreMetad(j) ==
  /\ used.restore < MaxRestore /\ used' = [used EXCEPT !.restore = @ + 1]
  /\ j < bk.newest /\ bk.list[j] # {}
  /\ bk' = [bk EXCEPT !.newest = j]
  /\ UNCHANGED <<vol, sl, mg, gw>>

Next ==
  \/ \E b \in Blocks, v \in {Zero, used.writes + 2} : Write(b, v)
  \/ \E j \in Gens : Delete(j) \/ Drop(j) \/ Sweep(j) \/ RestoreMetad(j)
  \/ Snapshot \/ Resilver \/ Merge \/ Free \/ Backup \/ Pin \/ Offload \/ Unpin \/ Fetch \/ Crash \/ LoseGateway

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
(* Properties *)

\* Offloaded snapshots may be read even while the slice is out of sync.
Readable  == IF sl.sync THEN sl.snaps \cup {sl.head} ELSE InBucket
ReadOK    == \A j \in Readable, b \in Blocks : Read(j, b) = Content(j, b)
BackupsOK == InBucket \subseteq bk.has

\* Reachability checks: TLC must find these violated.
NeverJumped       == ~(~sl.sync /\ \E j \in 1..sl.off, b \in Blocks : sl.cell[j][b] \notin {Absent, Content(sl.off, b)})
NeverHiddenMerged == ~(mg # NoMerge /\ mg[2] <= sl.off)
NeverSwept        == ~(used.loss > 0 /\ sl.sync /\ 1 \notin bk.has)
=============================================================================
