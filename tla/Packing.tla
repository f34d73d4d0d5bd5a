------------------------------ MODULE Packing -------------------------------
(***************************************************************************)
(* Cells of one leaf that share physical extents (ADR 0062).               *)
(*                                                                         *)
(*   model               code in server/store/src/core                     *)
(*   Pack                packing.rs                                        *)
(*   Unpack              unpacking.rs                                      *)
(*   Copy, Move          relocation.rs                                     *)
(*   former, IsShared    shared_extents.rs, reclaim.rs                     *)
(*   Merge, EndForward   merge.rs                                          *)
(*   EndBackward         merge_backward.rs                                 *)
(*   StartRun, EndRun    flush.rs                                          *)
(*   Replay              Leaf::replay, Leaf::merge                         *)
(*                                                                         *)
(* CrashOK, OpenOK and ScrubOK examine every result of a power cut in      *)
(* every state. Crash continues from one of those results.                 *)
(*                                                                         *)
(* The model allows more than the code: it packs the cells of any snapshot *)
(* into any extent that accepts them, and merges in either direction.      *)
(*                                                                         *)
(* Abstractions. One write and one read are in flight, of one block each.  *)
(* Only the head is written. Snapshots are created and deleted atomically  *)
(* and durably, and a merge waits for every write to its extent;           *)
(* MergeForward has those races. A batch has one source and one target.    *)
(* A flush run flushes the device and appends its entries in one step.     *)
(* The reference counts are derived from the map and from former. There    *)
(* are no checksums, failed-block list, heals, clones or preallocation.    *)
(***************************************************************************)
EXTENDS Naturals, Sequences, FiniteSets, TLC

CONSTANTS Layout,    \* the name of the initial map; see Initial
          Extents,   \* the physical extents
          Writable,  \* the addresses that the host writes and discards
          Deletable, \* the snapshots that the operator deletes
          MaxWrites, MaxZeroes, MaxReads, MaxSnaps, MaxPacks, MaxFaults, MaxCkpt, MaxCrash,
          FDisjoint, \* cells share an extent only if they have no present block in common
          FIndex,    \* two cells of one extent of the volume never share
          FDurable,  \* a move waits until earlier changes of the map are durable
          FSettled,  \* packing waits until merge steps are durable
          FDrain,    \* a move waits for the IO in flight
          FPark,     \* writes and zeroes wait while their extent is in a batch
          FVerify,   \* a cell whose copy fails stays in place
          FFlush,    \* the device is flushed before the entry of a move
          FCapture,  \* a running checkpoint captures the page before the move
          FCount,    \* an extent is free only after its last reference
          FHold,     \* a reference is held until its removal is durable
          FReach,    \* and then until the IO in flight has finished
          FUnpack,   \* a write adds no block to a shared extent
          FForward,  \* a forward merge does not copy into a shared extent
          FBackward  \* a backward merge does not copy into a shared extent

VARIABLES map,     \* the cells in memory, by key: <<extent of the volume, generation>>
          gens,    \* the snapshots and the head
          former,  \* the references of former cells, each with the events that it awaits
          batch,   \* the relocation or the merge that is copying
          changes, \* by key, the entries that the next flush run appends
          running, \* a flush run is active
          queue,   \* the journal records that are not durable yet
          stored,  \* the map that replay produces from the durable pages and records
          ckpt,    \* the running checkpoint
          disk,    \* by physical block: its value (now), and those that a power cut may leave (cut)
          write, read, \* the IO in flight
          expect,  \* by generation and address: the correct value (now), those that are correct after
                   \* a power cut (cut), and those that will be when the flush run has ended (next)
          count    \* how often each bounded step has happened

journal == <<changes, running, queue, stored, ckpt>>
host == <<gens, write, read, expect>>
vars == <<map, former, batch, journal, disk, host, count>>

\* Each cell is <<extent of the volume, generation, physical extent, present blocks>>. The head is generation 3.
Initial ==
  CASE Layout = "sparse" -> {<<1, 1, 1, {1}>>, <<2, 1, 2, {1}>>, <<2, 2, 3, {2}>>}
    [] Layout = "shared" -> {<<1, 1, 1, {1}>>, <<2, 2, 1, {2}>>, <<3, 1, 2, {2}>>}
    [] Layout = "pairs"  -> {<<1, 1, 1, {1}>>, <<2, 1, 1, {2}>>, <<1, 2, 2, {2}>>, <<3, 1, 2, {1}>>}
    [] Layout = "hidden" -> {<<1, 1, 1, {1}>>, <<2, 1, 1, {2}>>, <<2, 2, 2, {2}>>, <<3, 1, 3, {2}>>}
    [] Layout = "head"   -> {<<1, 3, 1, {1, 2}>>, <<2, 2, 2, {3}>>}

Indexes == {c[1] : c \in Initial}
Blocks == UNION {c[4] : c \in Initial}
Keys == Indexes \X (1..3 + MaxSnaps)

\* Address 21 is block 1 of the volume's extent 2. The values from 21 to 29 are data of that extent, and 0 is zeroes.
Addresses == {10 * i + b : i \in Indexes, b \in Blocks}
Index(a) == a \div 10
Block(a) == a % 10
Garbage == 99

Max(S) == CHOOSE x \in S : \A y \in S : x >= y
Min(S) == CHOOSE x \in S : \A y \in S : x <= y
None == [kind |-> "none"]
Spend(step, limit) == count[step] < limit /\ count' = [count EXCEPT ![step] = @ + 1]

-----------------------------------------------------------------------------
\* Cells and entries. Physical extent 0 means none.

Cell(e, present, zero) == [ext |-> e, present |-> present, zero |-> zero]
Empty == Cell(0, {}, {})
Known(c) == c.present \cup c.zero
With(c, e, present, zero) == Cell(e, (c.present \ zero) \cup present, (c.zero \cup zero) \ present)
Lacking(older, newer) == older.present \ Known(newer)

Merged(m, from, to) ==
  LET lacking == Lacking(m[from], m[to])
      e == IF m[to].ext = 0 /\ lacking # {} THEN m[from].ext ELSE m[to].ext
  IN [m EXCEPT ![from] = Empty, ![to] = With(@, e, lacking, m[from].zero \ Known(m[to]))]

CellEntry(k, change) == [kind |-> "cell", key |-> k, change |-> change]
MergeEntry(from, to) == [kind |-> "merge", from |-> from, to |-> to]

\* Change::add
Added(c, e, present, zero) == Cell(e, (c.present \ zero) \cup present, c.zero \cup zero)

ReplayCell(c, change) ==
  IF c.ext # change.ext /\ ~(c.present \subseteq Known(change))
  THEN With(c, c.ext, {}, change.zero) \* the page is newer than the entry
  ELSE With(c, change.ext, change.present, change.zero)

RECURSIVE Replay(_, _)
Replay(m, entries) ==
  IF entries = <<>> THEN m
  ELSE LET x == Head(entries)
       IN Replay(IF x.kind = "merge" THEN Merged(m, x.from, x.to)
                 ELSE [m EXCEPT ![x.key] = ReplayCell(@, x.change)], Tail(entries))

\* The physical extent from which a generation reads an address, or 0 if it reads zeroes.
Locate(m, g, a) ==
  LET known == {h \in 1..g : Block(a) \in Known(m[Index(a), h])}
      c == m[Index(a), Max(known)]
  IN IF known # {} /\ Block(a) \in c.present THEN c.ext ELSE 0

HeadGen == Max(gens)
Owner(g) == Min({h \in gens : h >= g})

\* Slice::target
Target(i) ==
  LET own == {g \in 1..HeadGen : Owner(g) = HeadGen /\ map[i, g] # Empty}
  IN <<i, IF own = {} THEN HeadGen ELSE Max(own)>>

Queued(by) == {queue[n] : n \in {n \in DOMAIN queue : queue[n].by = by}}
IsUnsettled == Queued("merge") # {}
Changed == {k \in Keys : changes[k] # Empty}
Pending == Changed \cup {r.entries[1].key : r \in Queued("run")}

-----------------------------------------------------------------------------
\* References and the device.

CellsIn(e) == {k \in Keys : map[k].ext = e}
FormerIn(e) == {r \in former : r.ext = e}
IsShared(e) == e # 0 /\ Cardinality(CellsIn(e)) + Cardinality(FormerIn(e)) > 1
Free == Extents \ ({map[k].ext : k \in Keys} \cup {r.ext : r \in former} \cup (IF batch = None THEN {} ELSE {batch.to}))
InFlight == {write.kind, read.kind} \ {"none"}

\* A former reference or a batch awaits a set of events: "start" and "run" for the start and the end of a flush run,
\* "merge" for the record of a merge step, and "read" and "write" for the end of that IO.
Unmap(keys, event) ==
  former' = former \cup {[key |-> k, ext |-> map[k].ext, awaits |-> {event}] : k \in IF FHold THEN keys ELSE {}}

After(x, event, next) == IF event \in x.awaits THEN [x EXCEPT !.awaits = (@ \ {event}) \cup next] ELSE x

Signal(event) ==
  LET run == IF event = "start" THEN {"run"} ELSE {}
      drain == IF event \in {"run", "merge"} /\ FReach THEN InFlight ELSE {}
      left == After(batch, event, run)
  IN /\ former' = {r \in {After(r, event, run \cup drain) : r \in former} : r.awaits # {}}
     /\ batch' = IF batch = None \/ (batch.kind = "commit" /\ left.awaits = {}) THEN None ELSE left

Durable(v) == [now |-> v, cut |-> {v}]
Put(block, v) == [now |-> v, cut |-> block.cut \cup {v}]
Flushed == [p \in DOMAIN disk |-> Durable(disk[p].now)]
Value(m, d, g, a) == LET e == Locate(m, g, a) IN IF e = 0 THEN 0 ELSE d[e, Block(a)].now

Expected(m, d) ==
  [g \in gens |-> [a \in Addresses |-> LET v == Value(m, d, g, a) IN [now |-> v, cut |-> {v}, next |-> {v}]]]

Init ==
  /\ map = [k \in Keys |-> LET S == {c \in Initial : <<c[1], c[2]>> = k}
                               it == CHOOSE c \in S : TRUE
                           IN IF S = {} THEN Empty ELSE Cell(it[3], it[4], {})]
  /\ disk = [p \in Extents \X Blocks |->
               Durable(Min({Garbage} \cup {10 * k[1] + k[2] : k \in {k \in CellsIn(p[1]) : p[2] \in map[k].present}}))]
  /\ gens = 1..3 /\ former = {} /\ batch = None
  /\ changes = [k \in Keys |-> Empty] /\ running = FALSE /\ queue = <<>> /\ stored = map /\ ckpt = None
  /\ write = None /\ read = None /\ expect = Expected(map, disk)
  /\ count = [step \in {"write", "zero", "read", "snap", "pack", "fault", "ckpt", "crash"} |-> 0]

-----------------------------------------------------------------------------
\* The host and the operator.

IsParked(k) ==
  CASE batch.kind = "none" -> FALSE
    [] batch.kind = "move" -> FPark /\ map[k].ext \in {batch.from, batch.to}
    [] OTHER -> batch.newer[1] = k[1]

Acknowledge(a, v) ==
  /\ expect' = [expect EXCEPT ![HeadGen][a] = [now |-> v, cut |-> @.cut \cup {v}, next |-> @.next \cup {v}]]
  /\ read' = IF read # None /\ read.address = a /\ Owner(read.gen) = HeadGen
             THEN [read EXCEPT !.correct = @ \cup {v}] ELSE read

SetBlocks(k, e, present, zero) ==
  /\ map' = [map EXCEPT ![k] = With(@, e, present, zero)]
  /\ changes' = [changes EXCEPT ![k] = Added(@, e, present, zero)]

StartWrite(a) ==
  LET k == Target(Index(a))
      first == Block(a) \notin map[k].present
      e == IF map[k].ext = 0 THEN Min(Free) ELSE map[k].ext
  IN /\ Spend("write", MaxWrites) /\ write = None /\ ~IsParked(k)
     /\ map[k].ext = 0 => Free # {}
     /\ first /\ FUnpack => ~IsShared(e)
     /\ map' = [map EXCEPT ![k].ext = e]
     /\ write' = [kind |-> "write", key |-> k, address |-> a, ext |-> e, first |-> first]
     /\ UNCHANGED <<former, batch, journal, disk, gens, read, expect>>

EndWrite ==
  LET a == write.address
      v == 10 * Index(a) + 3 + count.write
  IN /\ write # None /\ write' = None /\ Signal("write") /\ Acknowledge(a, v)
     /\ disk' = [disk EXCEPT ![write.ext, Block(a)] = Put(@, v)]
     /\ IF write.first THEN SetBlocks(write.key, write.ext, {Block(a)}, {}) ELSE UNCHANGED <<map, changes>>
     /\ UNCHANGED <<running, queue, stored, ckpt, gens, count>>

IsWriting(i) == write # None /\ write.key[1] = i

Discard(a) ==
  LET k == Target(Index(a))
      e == IF map[k].present \subseteq {Block(a)} THEN 0 ELSE map[k].ext
  IN /\ Spend("zero", MaxZeroes) /\ ~IsWriting(Index(a)) /\ ~IsParked(k) /\ Locate(map, HeadGen, a) # 0
     /\ SetBlocks(k, e, {}, {Block(a)}) /\ Acknowledge(a, 0)
     /\ Unmap(IF e = map[k].ext THEN {} ELSE {k}, "start")
     /\ UNCHANGED <<batch, running, queue, stored, ckpt, disk, gens, write>>

\* Of the generations that read the same physical block, only the oldest starts a read: it accepts the fewest values.
StartRead(g, a) ==
  LET e == Locate(map, g, a)
  IN /\ Spend("read", MaxReads) /\ read = None /\ e # 0
     /\ \A h \in gens : h < g => Locate(map, h, a) # e
     /\ read' = [kind |-> "read", gen |-> g, address |-> a, ext |-> e, correct |-> {expect[g][a].now}]
     /\ UNCHANGED <<map, former, batch, journal, disk, gens, write, expect>>

EndRead ==
  /\ read # None /\ read' = None /\ Signal("read")
  /\ UNCHANGED <<map, journal, disk, gens, write, expect, count>>

Snapshot ==
  /\ Spend("snap", MaxSnaps) /\ write = None
  /\ gens' = gens \cup {HeadGen + 1} /\ expect' = expect @@ ((HeadGen + 1) :> expect[HeadGen])
  /\ UNCHANGED <<map, former, batch, journal, disk, write, read>>

Delete(g) ==
  /\ g \in gens \ {HeadGen} /\ gens' = gens \ {g} /\ expect' = [h \in gens' |-> expect[h]]
  /\ UNCHANGED <<map, former, batch, journal, disk, write, read, count>>

-----------------------------------------------------------------------------
\* Flush runs, the journal, checkpoints and crashes.

\* Each entry gets a record of its own, so a power cut can separate any two.
RECURSIVE Records(_)
Records(keys) ==
  IF keys = {} THEN <<>>
  ELSE LET k == CHOOSE k \in keys : \A j \in keys : k[1] < j[1] \/ (k[1] = j[1] /\ k[2] <= j[2])
       IN <<[by |-> "run", entries |-> <<CellEntry(k, changes[k])>>]>> \o Records(keys \ {k})

StartRun ==
  /\ ~running /\ (Changed # {} \/ \E a \in Writable : Cardinality(expect[HeadGen][a].cut) > 1) = TRUE
  /\ running' = TRUE /\ Signal("start")
  /\ disk' = IF FFlush THEN Flushed ELSE disk
  /\ queue' = queue \o Records(Changed) /\ changes' = [k \in Keys |-> Empty]
  /\ expect' = [g \in gens |-> [a \in Addresses |-> [expect[g][a] EXCEPT !.next = {expect[g][a].now}]]]
  /\ UNCHANGED <<map, stored, ckpt, gens, write, read, count>>

WriteRecord ==
  /\ queue # <<>> /\ queue' = Tail(queue)
  /\ stored' = Replay(stored, Head(queue).entries)
  /\ ckpt' = IF ckpt = None THEN None ELSE [ckpt EXCEPT !.entries = @ \o Head(queue).entries]
  /\ IF Head(queue).by = "merge" THEN Signal("merge") ELSE UNCHANGED <<former, batch>>
  /\ UNCHANGED <<map, changes, running, disk, host, count>>

\* Without FCount, the first reference that is released frees the extent, and the store trims it.
EndRun ==
  /\ running /\ Queued("run") = {} /\ running' = FALSE /\ Signal("run")
  /\ expect' = [g \in gens |-> [a \in Addresses |-> [expect[g][a] EXCEPT !.cut = expect[g][a].next]]]
  /\ disk' = IF FCount THEN disk
             ELSE [p \in DOMAIN disk |-> IF \E r \in FormerIn(p[1]) : "run" \in r.awaits THEN Durable(Garbage) ELSE disk[p]]
  /\ UNCHANGED <<map, changes, queue, stored, ckpt, gens, write, read, count>>

\* The leaf has a page for its oldest generation, and one for the others.
Page(k) == IF k[2] = Min({c[2] : c \in Initial}) THEN "base" ELSE "cells"

Captured(pages) ==
  [ckpt EXCEPT !.left = @ \ pages,
               !.image = [k \in Keys |-> IF Page(k) \in pages \cap ckpt.left THEN map[k] ELSE ckpt.image[k]]]

StartCheckpoint ==
  /\ Spend("ckpt", MaxCkpt) /\ ckpt = None /\ ~IsUnsettled
  /\ ckpt' = [kind |-> "ckpt", left |-> {"base", "cells"}, image |-> [k \in Keys |-> Empty], entries |-> <<>>]
  /\ UNCHANGED <<map, former, batch, changes, running, queue, stored, disk, host>>

Capture ==
  /\ ckpt # None /\ \E page \in ckpt.left : ckpt' = Captured({page})
  /\ UNCHANGED <<map, former, batch, changes, running, queue, stored, disk, host, count>>

CommitCheckpoint ==
  /\ ckpt # None /\ ckpt.left = {} /\ ckpt' = None
  /\ disk' = Flushed /\ stored' = Replay(ckpt.image, ckpt.entries)
  /\ UNCHANGED <<map, former, batch, changes, running, queue, host, count>>

Crash ==
  /\ Spend("crash", MaxCrash)
  /\ map' = stored /\ disk' = Flushed /\ expect' = Expected(stored, disk)
  /\ former' = {} /\ batch' = None /\ write' = None /\ read' = None
  /\ changes' = [k \in Keys |-> Empty] /\ running' = FALSE /\ queue' = <<>> /\ ckpt' = None
  /\ UNCHANGED <<gens, stored>>

-----------------------------------------------------------------------------
\* Packing and unpacking.

Batch(kind, from, to, blocks, awaits) ==
  [kind |-> kind, from |-> from, to |-> to, blocks |-> blocks, awaits |-> awaits, copied |-> FALSE]

Relocate(keys, from, to, isPending) ==
  LET run == IF isPending /\ FDurable THEN {IF Changed = {} THEN "run" ELSE "start"} ELSE {}
      drain == IF FDrain THEN InFlight ELSE {}
  IN /\ batch' = [keys |-> keys] @@ Batch("move", from, to, UNION {map[k].present : k \in keys}, run \cup drain)
     /\ UNCHANGED <<map, former, journal, disk, host>>

IsPackable(e) == CellsIn(e) # {} /\ \A k \in CellsIn(e) : Owner(k[2]) # HeadGen /\ map[k].present # {}

Pack ==
  /\ Spend("pack", MaxPacks) /\ batch = None /\ (FSettled => ~IsUnsettled)
  /\ \E from, to \in {e \in Extents : IsPackable(e)} : \E k \in CellsIn(from) :
       /\ from # to
       /\ \A j \in CellsIn(to) : /\ FDisjoint => map[j].present \cap map[k].present = {}
                                 /\ FIndex => j[1] # k[1]
       /\ Relocate({k}, from, to, Pending # {})

\* The cell moves to a new extent. If it has a bad block, the other cells move instead.
Unpack(k) ==
  LET e == map[k].ext
  IN /\ batch = None /\ e # 0 /\ CellsIn(e) # {k} /\ Free # {} /\ UNCHANGED count
     /\ \E keys \in {{k}, CellsIn(e) \ {k}} : Relocate(keys, e, Min(Free), keys \cap Pending # {})

UnpackForWrite(a) ==
  LET k == Target(Index(a)) IN count.write < MaxWrites /\ Block(a) \notin map[k].present /\ Unpack(k)

MayCopy == batch # None /\ ~batch.copied /\ batch.awaits = {}
CopyWith(Source(_)) ==
  disk' = [p \in DOMAIN disk |-> IF p[1] = batch.to /\ p[2] \in batch.blocks THEN Put(disk[p], Source(p[2])) ELSE disk[p]]

Copy ==
  /\ MayCopy /\ CopyWith(LAMBDA b : disk[batch.from, b].now)
  /\ batch' = [batch EXCEPT !.copied = TRUE]
  /\ UNCHANGED <<map, former, journal, host, count>>

FailCopy ==
  /\ Spend("fault", MaxFaults) /\ MayCopy /\ CopyWith(LAMBDA b : Garbage)
  /\ batch' = IF FVerify THEN None ELSE [batch EXCEPT !.copied = TRUE]
  /\ UNCHANGED <<map, former, journal, host>>

HasCopied(kind) == batch.kind = kind /\ batch.copied

Move ==
  /\ HasCopied("move") /\ batch' = None /\ Unmap(batch.keys, "start")
  /\ ckpt' = IF ckpt # None /\ FCapture THEN Captured({Page(k) : k \in batch.keys}) ELSE ckpt
  /\ map' = [k \in Keys |-> IF k \in batch.keys THEN [map[k] EXCEPT !.ext = batch.to] ELSE map[k]]
  /\ changes' = [k \in Keys |-> IF k \in batch.keys THEN Added(changes[k], batch.to, map[k].present, {}) ELSE changes[k]]
  /\ UNCHANGED <<running, queue, stored, disk, host, count>>

-----------------------------------------------------------------------------
\* Merges of two successive cells that have the same owner.

MergeStep(entries) == map' = Replay(map, entries) /\ queue' = Append(queue, [by |-> "merge", entries |-> entries])

MergeInMap(older, newer) ==
  /\ MergeStep(<<MergeEntry(older, newer)>>)
  /\ Unmap(IF map[older].ext \in {0, map'[newer].ext} THEN {} ELSE {older}, "merge")
  /\ UNCHANGED <<batch, changes, running, stored, ckpt, disk, host, count>>

StartForward(older, newer) ==
  /\ FForward => ~IsShared(map[newer].ext)
  /\ batch' = [newer |-> newer] @@ Batch("forward", map[older].ext, map[newer].ext, Lacking(map[older], map[newer]), {})
  /\ UNCHANGED <<map, former, journal, disk, host, count>>

EndForward ==
  /\ HasCopied("forward") /\ batch' = None /\ SetBlocks(batch.newer, batch.to, batch.blocks, {})
  /\ UNCHANGED <<former, running, queue, stored, ckpt, disk, host, count>>

StartBackward(older, newer) ==
  LET hidden == map[older].present \cap map[newer].present
      awaits == InFlight \cup IF hidden = {} THEN {} ELSE {"merge"}
  IN /\ map[newer].present # {} /\ (FBackward => ~IsShared(map[older].ext))
     /\ IF hidden = {} THEN UNCHANGED <<map, queue>>
        ELSE MergeStep(<<CellEntry(older, Cell(map[older].ext, {}, hidden))>>)
     /\ batch' = [older |-> older, newer |-> newer]
                 @@ Batch("backward", map[newer].ext, map[older].ext, map[newer].present, awaits)
     /\ UNCHANGED <<former, changes, running, stored, ckpt, disk, host, count>>

\* A running checkpoint makes the store discard the copy.
EndBackward ==
  /\ HasCopied("backward") /\ disk' = Flushed
  /\ IF ckpt # None THEN batch' = None /\ UNCHANGED <<map, queue, former>>
     ELSE /\ MergeStep(<<CellEntry(batch.newer, Cell(0, {}, batch.blocks)),
                         MergeEntry(batch.older, batch.newer),
                         CellEntry(batch.newer, Cell(batch.to, batch.blocks, {}))>>)
          /\ Unmap({batch.newer}, "merge")
          /\ batch' = [batch EXCEPT !.kind = "commit", !.awaits = {"merge"}]
  /\ UNCHANGED <<changes, running, stored, ckpt, host, count>>

Merge(i, g) ==
  LET later == {h \in g + 1..Owner(g) : map[i, h] # Empty}
      older == <<i, g>>
      newer == <<i, Min(later)>>
  IN /\ batch = None /\ ckpt = None /\ map[older] # Empty /\ later # {}
     /\ ~IsUnsettled /\ ~IsWriting(i) /\ \A k \in Pending : k[1] # i
     /\ IF map[newer].ext = 0 \/ Lacking(map[older], map[newer]) = {} THEN MergeInMap(older, newer)
        ELSE StartForward(older, newer) \/ StartBackward(older, newer) \/ Unpack(newer)

Next ==
  \/ \E a \in Writable : StartWrite(a) \/ UnpackForWrite(a) \/ Discard(a)
  \/ \E g \in gens, a \in Addresses : StartRead(g, a)
  \/ \E g \in Deletable : Delete(g) \/ \E i \in Indexes : Merge(i, g)
  \/ EndWrite \/ EndRead \/ Snapshot
  \/ StartRun \/ WriteRecord \/ EndRun \/ StartCheckpoint \/ Capture \/ CommitCheckpoint \/ Crash
  \/ Pack \/ Copy \/ FailCopy \/ Move \/ EndForward \/ EndBackward

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
\* Invariants. The store may trim a free extent, or give it to another slice, at any time.

\* Every generation reads its own data.
ReadOK == \A g \in gens, a \in Addresses : Value(map, disk, g, a) = expect[g][a].now

\* So does a read in flight, whenever the device executes it.
ReaderOK == read # None => read.ext \notin Free /\ disk[read.ext, Block(read.address)].now \in read.correct

\* After a power cut, every generation reads what was flushed or written since.
CrashOK ==
  LET free == Free
  IN \A g \in gens, a \in Addresses :
       LET e == Locate(stored, g, a)
       IN e \notin free /\ (IF e = 0 THEN {0} ELSE disk[e, Block(a)].cut) \subseteq expect[g][a].cut

\* After a power cut, SharedExtents::load accepts the map.
OpenOK ==
  \A j, k \in {k \in Keys : stored[k].ext # 0} :
    j # k /\ stored[j].ext = stored[k].ext => j[1] # k[1] /\ stored[j].present \cap stored[k].present = {}

\* After a power cut, no present block holds unrelated data. The scrub also verifies blocks that newer cells hide.
ScrubOK == \A k \in Keys : \A b \in stored[k].present : \A v \in disk[stored[k].ext, b].cut : Index(v) = k[1]

\* The assertions of Core::move_cell.
MoveOK ==
  HasCopied("move") => /\ batch.keys \subseteq CellsIn(batch.from) \ Pending
                       /\ UNION {map[k].present : k \in batch.keys} = batch.blocks

\* In "shared", packing reuses the block that another cell has left.
NeverReused == stored[3, 1].ext # 1

\* In "pairs", two packed cells are merged.
NeverMerged == stored[1, 1] # Empty
=============================================================================
